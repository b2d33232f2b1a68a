import { sql } from "drizzle-orm";
import { check, integer, sqliteTable, text } from "drizzle-orm/sqlite-core";

export const users = sqliteTable(
  "users",
  {
    id: integer().primaryKey(),
    email: text().notNull().unique(),
    name: text(),
  },
  () => [
    // check("email_has_at", sql`email LIKE '%@%'`),
  ],
);

export const posts = sqliteTable("posts", {
  id: integer().primaryKey(),
  author: integer().notNull().references(() => users.id, { onDelete: "cascade" }),
  title: text().notNull(),
});
