import { defineConfig } from "drizzle-kit";

export default defineConfig({
  dialect: "turso",
  schema: "./schema.js",
  dbCredentials: { url: process.env.DATABASE_URL, authToken: process.env.QUORATE_TOKEN },
});
