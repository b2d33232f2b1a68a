import { count, eq } from "drizzle-orm";
import { drizzle } from "drizzle-orm/libsql";

import { posts, users } from "./schema.js";

const db = drizzle({
  connection: { url: process.env.DATABASE_URL, authToken: process.env.QUORATE_TOKEN },
});

await db.transaction(async (tx) => {
  const [ada] = await tx
    .insert(users)
    .values({ email: "ada@example.org", name: "Ada" })
    .onConflictDoUpdate({ target: users.email, set: { name: "Ada" } })
    .returning();
  await tx.insert(posts).values({ author: ada.id, title: "Hello" });
});

const authors = await db
  .select({ name: users.name, posts: count() })
  .from(posts)
  .innerJoin(users, eq(posts.author, users.id))
  .groupBy(users.id);
for (const author of authors) console.log(`${author.name}: ${author.posts} post(s)`);
