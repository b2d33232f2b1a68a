import { relations } from "drizzle-orm";
import { drizzle } from "drizzle-orm/libsql";

import { posts, users } from "./schema.js";

const ofUsers = relations(users, ({ many }) => ({ posts: many(posts) }));
const ofPosts = relations(posts, ({ one }) => ({
  writer: one(users, { fields: [posts.author], references: [users.id] }),
}));
const db = drizzle({
  connection: { url: process.env.DATABASE_URL, authToken: process.env.QUORATE_TOKEN },
  schema: { users, posts, ofUsers, ofPosts },
});

const user = await db.query.users.findFirst({ with: { posts: { with: { writer: { with: { posts: true } } } } } });
const { writer } = user.posts[0];
console.log(`${writer.posts[0].title} by ${writer.name}`);
