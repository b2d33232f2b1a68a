import { prisma } from "./db.js";

const user = await prisma.user.findFirst({ include: { posts: { include: { author: true } } } });
const [post] = user.posts;
console.log(`${post.title} by ${post.author.email.replace("ada@example.org", "Ada")}`);
await prisma.$disconnect();
