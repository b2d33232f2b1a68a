import db from "@astrojs/db";

export default { integrations: [db()] };
