// Reads the HTTP API. Pages call `read` while they render, so only what is displayed is polled.

/**
 * The last response of a route, and the error of the last attempt.
 * @template T
 * @typedef {{data?: T, at: number, error?: string, status?: number, askedAt: number, isPending: boolean}} Resource
 */
/** @typedef {{node: number, nodes: number[], privileged: boolean}} Session */

export const INTERVAL_MS = 3000;
const READ_TIMEOUT_MS = 8000;
const ACTION_TIMEOUT_MS = 60000;
/** The routes whose numbers can exceed the precision of JavaScript. */
const EXACT = /\/(conflicts|quarantine|activity)/;

/** @type {Map<string, Resource<unknown>>} */
const resources = new Map();

/** The selected additional database, if any, and what to do when data has arrived. */
export const view = { database: "", changed() {} };

/** @type {(path: string, body?: object) => Promise<unknown>} */
export async function request(path, body) {
  const token = sessionStorage.getItem("token");
  const response = await fetch(`.${path}`, {
    method: body ? "POST" : "GET",
    body: JSON.stringify(body),
    headers: { "Content-Type": "application/json", ...(token ? { Authorization: `Bearer ${token}` } : {}) },
    cache: "no-store",
    signal: AbortSignal.timeout(body ? ACTION_TIMEOUT_MS : READ_TIMEOUT_MS),
  }).catch(() => Promise.reject(new Error("The agent does not respond.")));
  const text = await response.text();
  const isJson = response.headers.get("Content-Type")?.includes("json");
  const data = isJson ? JSON.parse(text, EXACT.test(path) ? keepDigits : undefined) : text;
  // A node that is not ready responds with 503 and its normal body.
  if (!response.ok && !data.checks) throw new Error(data.message ?? response.statusText, { cause: response.status });
  return data;
}

/** @type {(key: string, value: unknown, context?: {source: string}) => unknown} */
function keepDigits(_key, value, context) {
  const isRounded = typeof value === "number" && context && String(value) !== context.source;
  return isRounded ? Reflect.get(JSON, "rawJSON")(context.source) : value;
}

/**
 * Returns what is known of a route, and requests it again if that is due.
 * @template T
 * @param {string} path
 * @returns {Resource<T>}
 */
export function read(path, intervalMs = INTERVAL_MS) {
  const resource = resources.get(path) ?? { at: 0, askedAt: 0, isPending: false };
  resources.set(path, resource);
  if (!resource.isPending && Date.now() - resource.askedAt > intervalMs - INTERVAL_MS / 2) {
    Object.assign(resource, { isPending: true, askedAt: Date.now() });
    request(path)
      .then((data) => ({ data, at: Date.now(), error: undefined, status: 200 }))
      .catch((error) => ({ error: error.message, status: error.cause }))
      .then((result) => {
        Object.assign(resource, result, { isPending: false });
        view.changed();
      });
  }
  return /** @type {Resource<T>} */ (resource);
}

/** Requests all displayed routes again. With `forget`, their data is not displayed meanwhile. */
export function refresh(forget = false) {
  if (forget) resources.clear();
  for (const resource of resources.values()) resource.askedAt = 0;
  view.changed();
}

/** @type {() => Resource<Session>} */
export function session() {
  return read("/nodes");
}

/** @type {() => Resource<{members: {node: number, state: string, postgres_ready: boolean}[]}>} */
function gossip() {
  return read(`/nodes/${session().data?.node}/gossip/members`);
}

/** A node that can report on the cluster: the one that serves the console, unless its server is down. */
export function anyNode() {
  const own = session().data?.node ?? 0;
  const running = gossip().data?.members.filter((it) => it.state === "alive" && it.postgres_ready) ?? [];
  return running.some((it) => it.node === own) ? own : running[0]?.node ?? own;
}

/** @type {<T>(route: string, intervalMs?: number) => Resource<T>} */
export function readCluster(route, intervalMs) {
  return read(`/nodes/${anyNode()}${route}`, intervalMs);
}

/**
 * Reads a route of every node. Larger clusters are polled less often.
 * @template T
 * @param {string} route
 * @returns {(Resource<T> & {node: number})[]}
 */
export function readAll(route, intervalMs = INTERVAL_MS) {
  const nodes = session().data?.nodes ?? [];
  return nodes.map((node) => {
    // Requests to silent nodes would occupy the few connections of the browser.
    const isDown = gossip().data?.members.some((it) => it.node === node && ["down", "left"].includes(it.state));
    /** @type {Resource<T>} */
    const resource = read(`/nodes/${node}${route}`, isDown ? Infinity : intervalMs * Math.ceil(nodes.length / 4));
    return { ...resource, node, error: isDown ? `Node ${node} is down.` : resource.error };
  });
}

/** @type {(route: string, query?: Record<string, string>) => string} */
export function inDatabase(route, query = {}) {
  const pairs = Object.entries({ ...query, database: view.database }).filter(([, value]) => value);
  return pairs.length ? `${route}?${new URLSearchParams(pairs)}` : route;
}

/**
 * @typedef {{status: string, postgres_version: number, addresses: {http: string, postgres: string}}} Member
 * @typedef {{members: Record<number, Member>, primary: ?number, epoch: number, paused: boolean,
 *   maintenance: Record<number, string>, labels?: Record<number, {zone: ?string, priority: number}>}} ClusterState
 * @typedef {{origin: number, state: string, detail: ?string, lag_ms: ?number, lag_bytes: ?number}} Stream
 * @typedef {{matrix: {node: number, lanes: ?Stream[]}[]}} Replication
 */

/** @type {(intervalMs?: number) => Resource<{leader: ?number, state: ClusterState}>} */
export function raft(intervalMs) {
  return readCluster("/raft/status", intervalMs);
}

/** @type {() => Resource<Replication>} */
export function replication() {
  return readCluster(
    inDatabase("/replication/status"),
    INTERVAL_MS * Math.ceil((session().data?.nodes.length ?? 1) / 8),
  );
}
