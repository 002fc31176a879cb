// The frame around the pages, and the loop that renders them.

import { signIn, signOut } from "./actions.js";
import { INTERVAL_MS, raft, readCluster, session, view } from "./api.js";
import { h, patch, valueOf } from "./dom.js";
import { backupsPage } from "./pages/backups.js";
import { historyPage } from "./pages/history.js";
import { jobsPage } from "./pages/jobs.js";
import { overviewPage } from "./pages/overview.js";
import { replicationPage } from "./pages/replication.js";
import { shardsPage } from "./pages/shards.js";
import { transactionsPage } from "./pages/transactions.js";

/** @import { Resource } from "./api.js" */

const PAGES = [
  { title: "Overview", draw: overviewPage, hasDatabase: true },
  { title: "Replication", draw: replicationPage, hasDatabase: true },
  { title: "Shards", draw: shardsPage, hasDatabase: true },
  { title: "Transactions", draw: transactionsPage, hasDatabase: true },
  { title: "Jobs", draw: jobsPage },
  { title: "Backups", draw: backupsPage },
  { title: "History", draw: historyPage },
].map((page) => ({ ...page, href: `#${page.title.toLowerCase()}` }));

function render() {
  if (document.hidden) return;
  const page = PAGES.find((it) => it.href === location.hash) ?? PAGES[0];
  const isConnected = session().data !== undefined;
  const links = PAGES.map((it) => h("a", { href: it.href, "aria-current": it === page && "page" }, it.title));
  const logo = h("img", { src: "console/icon.svg", alt: "", width: 22, height: 22 });
  const heading = h(
    "div",
    { class: "row" },
    h("h1", { tabindex: -1 }, page.title),
    isConnected && page.hasDatabase && databaseMenu(),
  );
  const next = h(
    "div",
    { id: "app" },
    h("header", { class: "row" }, logo, h("strong", {}, "SynapseDB"), h("nav", { class: "row" }, links), settings()),
    banner(),
    h("main", { "data-key": page.href }, heading, isConnected && page.draw()),
  );
  document.title = `${page.title} · SynapseDB`;
  document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "system";
  patch(document.body.children[0], next);
}

/** @type {(label: string, options: string[][], current: ?string, choose: (value: string) => void) => Element} */
function menu(label, options, current, choose) {
  const onchange = (/** @type {Event} */ event) => {
    choose(valueOf(event));
    render();
  };
  return h(
    "select",
    { "aria-label": label, onchange },
    options.map(([value, text]) => h("option", { value, selected: value === current }, text)),
  );
}

function settings() {
  const themes = [["system", "System theme"], ["light", "Light"], ["dark", "Dark"]];
  const { data, status } = session();
  const account = data?.privileged === false || status === 401
    ? h("button", { onclick: signIn }, "Sign in")
    : sessionStorage.getItem("token") && h("button", { onclick: signOut }, "Sign out");
  const theme = menu("Theme", themes, localStorage.getItem("theme"), (value) => localStorage.setItem("theme", value));
  return h("div", { class: "row end" }, theme, account);
}

function databaseMenu() {
  /** @type {Resource<{databases: {name: string, state: string}[]}>} */
  const { data } = readCluster("/databases", 15000);
  const replicated = data?.databases.filter((it) => it.state !== "local") ?? [];
  if (data && !replicated.some((it) => it.name === view.database)) view.database = "";
  const options = replicated.map(({ name, state }) => [state === "main" ? "" : name, name]);
  return options.length > 1 &&
    h("label", { class: "end" }, "Database ", menu("Database", options, view.database, (name) => view.database = name));
}

/** Without its own agent, the page can only point to the consoles of the other nodes. */
function banner() {
  const { data, error, status } = session();
  const members = data && raft(60000).data?.state.members;
  if (!error) return null;
  if (status === 401) {
    return h("p", { class: "banner warn", role: "alert" }, "This cluster requires the API token. Sign in.");
  }
  const links = (data?.nodes ?? []).filter((node) => node !== data?.node).map((node) => {
    const address = members?.[node]?.addresses.http;
    return address && h("a", { href: `${location.protocol}//${address}/${location.hash}` }, `Open node ${node}`);
  });
  return h(
    "p",
    { class: "banner bad", role: "alert" },
    "The agent of this console does not respond, so the data is stale.",
    links,
  );
}

let isScheduled = false;
view.changed = () => {
  if (isScheduled) return;
  isScheduled = true;
  setTimeout(() => {
    isScheduled = false;
    render();
  }, 120);
};
addEventListener("hashchange", () => {
  render();
  document.querySelector("h1")?.focus();
});
document.addEventListener("visibilitychange", render);
setInterval(render, INTERVAL_MS);
render();
