// The first version of the schema. ../drizzle.py edits a copy of it before each migration.
import { sql } from "drizzle-orm";
import * as db from "drizzle-orm/sqlite-core";

export const users = db.sqliteTable(
  "users",
  {
    id: db.integer("id").primaryKey({ autoIncrement: true }),
    email: db.text("email").notNull(),
    name: db.text("name"),
    deletedAt: db.integer("deleted_at"),
  },
  (table) => [
    db
      .uniqueIndex("users_email")
      .on(table.email)
      .where(sql`${table.deletedAt} is null`),
  ],
);

export const orders = db.sqliteTable("orders", {
  id: db.text("id").primaryKey(),
  userId: db.integer("user_id").references(() => users.id),
  total: db.real("total"),
  coupon: db.text("coupon").unique(),
});
