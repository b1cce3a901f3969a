// @ts-check
// The tenant that the page shows. It is named in the query of the address, so that every view and link works unchanged.

/** The tenant's name, or `null` on the page of all tenants or of a single database. */
export const tenant = new URLSearchParams(location.search).get("tenant");

/** The routes and the commands that concern the whole daemon. */
const SHARED_ROUTES = /^\/v1\/(history|log|tenants|openapi)/;
const SHARED_COMMANDS = /^outboxd (reload|config|token|dashboard|webhook test)\b/;

/**
 * Returns the address of a tenant's page.
 * @param {string} name
 * @param {string} view The fragment that names a view.
 */
export function pageOf(name, view) {
  return `/?${new URLSearchParams({ tenant: name })}${view}`;
}

/**
 * Narrows a request to the page's tenant.
 * @param {string} path
 */
export function scopedPath(path) {
  if (tenant === null || !path.startsWith("/v1/") || SHARED_ROUTES.test(path)) return path;
  return `${path}${path.includes("?") ? "&" : "?"}${new URLSearchParams({ tenant })}`;
}

/**
 * Narrows a command line to the page's tenant. Other text is returned unchanged.
 * @param {string} line
 */
export function scopedCommand(line) {
  const needsTenant = line.startsWith("outboxd ") && !SHARED_COMMANDS.test(line) && !line.includes(" --tenant");
  if (tenant === null || !needsTenant) return line;
  const quoted = /^[\w.-]+$/.test(tenant) ? tenant : `'${tenant.replaceAll("'", "'\\''")}'`;
  return `${line} --tenant${tenant.startsWith("-") ? "=" : " "}${quoted}`;
}
