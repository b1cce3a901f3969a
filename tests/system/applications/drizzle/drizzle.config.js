export default {
  dialect: "sqlite",
  schema: "./schema.js",
  out: "./migrations",
  dbCredentials: { url: "file:app.db" },
};
