import { prisma } from "./db.js";

await prisma.$transaction(async (tx) => {
  const email = "ada@example.org";
  const ada = await tx.user.upsert({ where: { email }, create: { email }, update: {} });
  await tx.post.create({ data: { title: "Hello", authorId: ada.id } });
});

for (const user of await prisma.user.findMany({ include: { posts: true } })) {
  console.log(`${user.email}: ${user.posts.length} post(s)`);
}
await prisma.$disconnect();
