// @ts-check
// Imports a model from files on the controller, and shows the controller's download from a hub.

import { change, get } from "./api.js";
import { deploy, deployOffer } from "./deploy.js";
import { button, confirm, h, patch } from "./dom.js";
import { choice, filled, flag, grid, more, text } from "./forms.js";
import { remark } from "./parts.js";
import { size, t } from "./text.js";
import { badge, meter, table } from "./views.js";

/** An import copies a whole model. */
const IMPORT_MS = 86_400_000;
const PROGRESS_MS = 1_000;

/** What a pull and an import have in common. */
export const importSettings = () => ({
  engine: text(t("Engine"), "", { hint: t("Only for an external one, such as vllm") }),
  encrypt: flag(t("Encrypt its files")),
});

/** @param {State} state */
export function importModel(state) {
  const source = choice(
    t("Source"),
    [
      ["files", t("Files on the controller")],
      ["echo", t("Test model without weights")],
    ],
    "files",
    { onchange: () => (path.input.disabled = folded.hidden = source.read() === "echo") },
  );
  const path = text(t("Path"), "", {
    required: true,
    hint: t("A model's folder or GGUF file on {0}", state.site.node),
  });
  const [name, rare, shown] = [text(t("Name"), "", { required: true }), importSettings(), h("div")];
  const folded = more(rare);
  confirm(
    {
      title: t("Import a model"),
      verb: t("Import"),
      fields: [grid({ source, path, name }), folded, shown],
      wide: true,
    },
    async () => {
      const order =
        source.read() === "echo"
          ? { echo: { first_token_us: 5_000, next_token_us: 5_000 } }
          : filled({ path, ...rare });
      // If the controller is gone, the import itself reports that.
      const timer = setInterval(
        () =>
          get("import").then(
            (now) => patch(shown, progress(now)),
            () => {},
          ),
        PROGRESS_MS,
      );
      await change("POST", "models", { ...order, name: name.read() }, IMPORT_MS).finally(() => clearInterval(timer));
      return () => state.visit("#models?tab=library");
    },
  );
}

/**
 * The controller's download, until its model is deployed.
 * @param {State} state
 * @param {Download | null} download
 * @param {Model[]} models
 */
export function downloadTable(state, download, models) {
  if (!download) return null;
  const isFinished = download.state === "finished";
  const model = models.filter((one) => one.name === download.name).at(-1);
  if (isFinished && model?.deployments.length !== 0) return null;
  const effect = t("To resume, press “Deploy a model”, and choose it again.");
  const stop = () =>
    confirm({ title: t("Stop downloading {0}?", download.model), effect, verb: t("Stop") }, () =>
      change("DELETE", "download").then(state.refresh),
    );
  const next = isFinished
    ? deployOffer(state, t("Deploy"), () => deploy(state, models, { revision: model?.revision }))
    : state.may("system") && download.state === "fetching" && button(t("Stop"), stop);
  return table(t("Latest download"), { rows: [download] }, [
    [t("Model"), (row) => row.model, "wrap"],
    [t("State"), (row) => badge(isFinished ? "downloaded, not deployed" : row.state)],
    [t("Progress"), progress],
    [t("Detail"), (row) => (row.error ? remark(row.error) : row.state === "cancelled" && effect), "text"],
    next && [t("Actions"), () => next, "actions"],
  ]);
}

/** @param {{done: number, total: number}} bytes */
export const progress = ({ done, total }) => meter(done, total, `${size(done)} / ${size(total)}`);
