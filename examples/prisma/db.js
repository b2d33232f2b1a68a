import { PrismaLibSql } from "@prisma/adapter-libsql";

import { PrismaClient } from "./generated/index.js";

const adapter = new PrismaLibSql({
  url: process.env.DATABASE_URL,
  authToken: process.env.QUORATE_TOKEN,
});

export const prisma = new PrismaClient({ adapter });
