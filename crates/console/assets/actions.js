// The dialogs that confirm an action, and the one that asks for the token.

import { anyNode, refresh, request, session } from "./api.js";
import { h } from "./dom.js";

/** @import { Child } from "./dom.js" */
/** @typedef {{question: string, effect: string, route: string, body?: object, node?: number}} Action */

/** @type {(label: string, action: Action) => Element} */
export function actionButton(label, { question, effect, route, body = {}, node }) {
  const confirm = () =>
    openDialog(question, h("p", {}, effect), label, () => request(`/nodes/${node ?? anyNode()}${route}`, body));
  return h("button", { title: question, onclick: () => session().data?.privileged ? confirm() : signIn() }, label);
}

export function signIn() {
  const input =
    /** @type {HTMLInputElement} */ (h("input", { type: "password", "aria-label": "API token", required: true }));
  const hint =
    "Actions, rows and statements need the API token, which is in secrets/http.token of each node's directory.";
  openDialog("Sign in", [h("p", {}, hint), input], "Sign in", async () => {
    sessionStorage.setItem("token", input.value.replace(/^\s*bearer\s|[^ -~]/gi, "").trim());
    try {
      const { privileged } = Object(
        await request("/nodes").catch((error) => error.cause === 401 ? {} : Promise.reject(error)),
      );
      if (!privileged) throw new Error("The token is not valid for this cluster.");
    } catch (error) {
      sessionStorage.removeItem("token");
      throw error;
    }
  });
}

export function signOut() {
  sessionStorage.removeItem("token");
  refresh(true);
}

/** @type {(title: string, content: Child, label: string, run: () => Promise<unknown>) => void} */
function openDialog(title, content, label, run) {
  const status = h("p", { role: "alert" });
  const submit = h("button", { class: "primary" }, label);
  const buttons = h(
    "div",
    { class: "row" },
    h("button", { type: "button", onclick: () => dialog.close() }, "Close"),
    submit,
  );
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    submit.toggleAttribute("disabled", true);
    Object.assign(status, { className: "muted", textContent: "Working…" });
    try {
      await run();
      dialog.close();
    } catch (error) {
      Object.assign(status, { className: "error bad", textContent: Object(error).message });
      submit.toggleAttribute("disabled", false);
      if (!dialog.open) document.body.appendChild(dialog).showModal();
    }
    refresh();
  };
  const form = h("form", { onsubmit }, h("h2", {}, title), content, status, buttons);
  const dialog = /** @type {HTMLDialogElement} */ (h("dialog", { "aria-label": title }, form));
  dialog.onclose = () => dialog.remove();
  document.body.appendChild(dialog).showModal();
}
