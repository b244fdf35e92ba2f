// @ts-check
// Adds dropped or chosen files to a knowledge base, one after the other.

import { Refusal, call, endpoint, session, withinRate } from "./api.js";
import { h } from "./dom.js";
import { filePicker } from "./forms.js";
import { failure, listing, muted } from "./parts.js";
import { size, t } from "./text.js";
import { meter } from "./views.js";

/** @typedef {{file: File, sent: number, error?: unknown}} Upload */

/**
 * What is not added yet, by knowledge base. Uploads go on while another page is open.
 * @type {Map<string, Set<Upload>>}
 */
const unfinished = new Map();
let queue = Promise.resolve();

/**
 * @param {State} state
 * @param {string} store Its path.
 * @param {() => void} ended Called after the last file.
 */
export function uploads(state, store, ended) {
  const [all, secret] = [unfinished.get(store) ?? new Set(), session.projectSecret];
  unfinished.set(store, all);
  const isBusy = () => [...all].some((upload) => !upload.error);

  /** @param {Upload} upload */
  async function add(upload) {
    let file_id;
    try {
      file_id = await withinRate(() => transmit(upload, secret, state.redraw));
      await call("POST", `${store}/files`, { file_id }, secret);
      all.delete(upload);
    } catch (error) {
      upload.error = error;
      // No page would show a refused file, but it would count as storage.
      if (file_id && error instanceof Refusal)
        await call("DELETE", `/v1/files/${file_id}`, undefined, secret).catch(() => {});
    }
    if (!isBusy()) ended();
  }

  /** @param {File[]} files */
  function take(files) {
    all.forEach((upload) => upload.error && all.delete(upload));
    for (const upload of files.map((file) => ({ file, sent: 0 }))) {
      all.add(upload);
      queue = queue.then(() => add(upload));
    }
    state.redraw();
  }

  const zone = h(
    "div",
    { class: "card drop" },
    h("b", null, t("Drop files here")),
    muted(t("PDF, OFD, Word, Excel, PowerPoint, email, CSV, JSON, HTML, Markdown or text")),
    filePicker(t("Choose files"), take, { multiple: true }),
  );
  zone.ondragover =
    zone.ondragleave =
    zone.ondrop =
      (event) => {
        event.preventDefault();
        zone.classList.toggle("over", event.type === "dragover");
        if (event.type === "drop") take([...(event.dataTransfer?.files ?? [])]);
      };
  const live = () =>
    all.size > 0 &&
    listing(state, { title: t("Uploads"), rows: [...all], words: (row) => [row.file.name] }, [
      [t("Name"), (row) => row.file.name, "wrap"],
      [t("Progress"), (row) => (row.error ? failure(row.error) : meter(row.sent, 1, size(row.file.size))), "text"],
    ]);
  return { zone, live, isBusy };
}

/**
 * Returns the id of the stored file. `fetch` would not report progress.
 * @param {Upload} upload
 * @param {string} secret
 * @param {() => void} redraw
 * @returns {Promise<string>}
 */
function transmit(upload, secret, redraw) {
  const [request, body] = [new XMLHttpRequest(), new FormData()];
  body.append("purpose", "assistants");
  body.append("file", upload.file);
  request.open("POST", `${endpoint()}/v1/files`);
  request.setRequestHeader("Authorization", `Bearer ${secret}`);
  request.responseType = "json";
  request.upload.onprogress = ({ loaded, total }) => {
    upload.sent = loaded / total;
    redraw();
  };
  request.send(body);
  return new Promise((resolve, reject) => {
    request.onloadend = () => {
      const { id, error } = request.response ?? {};
      if (id) resolve(id);
      else if (error) reject(new Refusal(request.status, error.message, request.getResponseHeader("Retry-After")));
      else
        reject(
          new Error(
            t("The upload broke off. Check the network, and that this is a file of at most 64 MiB, not a folder."),
          ),
        );
    };
  });
}
