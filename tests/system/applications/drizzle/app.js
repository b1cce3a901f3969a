// Inserts, upserts, updates and deletes rows. Values for columns that the schema lacks are ignored.
import { eq } from "drizzle-orm";
import { drizzle } from "drizzle-orm/libsql";
import { orders, users } from "./schema.js";

const label = process.argv[2];
const db = drizzle("file:app.db");
await db.run("PRAGMA busy_timeout = 5000");

const user = { email: `${label}@example.invalid`, name: "Größe", plan: "pro" };
const [{ id }] = await db.insert(users).values(user).returning();
await db.update(users).set({ deletedAt: 1 }).where(eq(users.id, id));
// The partial index allows the address again, but only once.
await db.insert(users).values(user);
await db.insert(users).values(user).onConflictDoNothing();

for (const key of [`${label}-1`, `${label}-1`, `${label}-2`]) {
  await db
    .insert(orders)
    .values({ id: key, userId: id, total: 19.99, coupon: key })
    .onConflictDoUpdate({ target: orders.id, set: { total: 0.1 + 0.2 } });
}
await db.delete(orders).where(eq(orders.id, `${label}-2`));
