import { db, Note } from "astro:db";

export default async function () {
    await db.insert(Note).values([{ body: "first" }, { body: "second" }]);
}
