import { column, defineDb, defineTable } from "astro:db";

const Note = defineTable({
    columns: {
        id: column.number({ primaryKey: true }),
        body: column.text(),
        // stars: column.number({ default: 5 }),
    },
});

export default defineDb({ tables: { Note } });
