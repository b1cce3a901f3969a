// @ts-check
// A JSON API with Sequelize's default settings, which alters its tables to match the models at each start.
// ../sequelize.py edits the models in a copy of it.
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { DataTypes, Sequelize } from "sequelize";

const sequelize = new Sequelize({ dialect: "sqlite", storage: "shop.db", logging: false });

const Customer = sequelize.define("customer", {
  email: { type: DataTypes.STRING, allowNull: false, unique: true },
  name: DataTypes.STRING,
  passwordHash: DataTypes.STRING,
  orderCount: { type: DataTypes.INTEGER, defaultValue: 0 },
});
const Order = sequelize.define("order", {
  id: { type: DataTypes.UUID, defaultValue: DataTypes.UUIDV4, primaryKey: true },
  total: DataTypes.DOUBLE,
  items: DataTypes.JSON,
  coupon: DataTypes.STRING,
});
// With a foreign key, Sequelize's rebuild of the customers would detach all orders.
Customer.hasMany(Order, { constraints: false });

/** @type {Record<string, (body: any) => Promise<unknown>>} */
const routes = {
  "GET /customers": () => Customer.findAll({ include: Order, order: [["id", "DESC"]], limit: 10 }),
  "POST /customers": (body) => Customer.create(body),
  "PATCH /customers": ({ id, ...values }) => Customer.update(values, { where: { id } }),
  "DELETE /customers": ({ id }) => Customer.destroy({ where: { id } }),
  // A deferred transaction that reads before it writes, on a connection of its own.
  "POST /orders": (body) =>
    sequelize.transaction(async (/** @type {unknown} */ transaction) => {
      const customer = await Customer.findByPk(body.customerId, { transaction });
      await customer.increment("orderCount", { transaction });
      return Order.create(body, { transaction });
    }),
  "DELETE /orders": ({ id }) => Order.destroy({ where: { id } }),
};

await sequelize.sync({ alter: true });

createServer(async (request, response) => {
  try {
    const body = request.method === "GET" ? null : await json(request);
    response.end(JSON.stringify(await routes[`${request.method} ${request.url}`](body)));
  } catch (error) {
    response.writeHead(500).end(String(error));
  }
}).listen(Number(process.argv[2]), "127.0.0.1");
