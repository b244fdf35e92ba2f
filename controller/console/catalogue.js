// @ts-check
// A short list of models to begin with, and an estimate of where each fits.
//
// The estimate needs no hub, so it also works in a closed network. The controller calculates exactly before a pull.

import { SLOW_MS, get } from "./api.js";
import { button } from "./dom.js";
import { inform, muted, panel } from "./parts.js";
import { pull } from "./pull.js";
import { t } from "./text.js";
import { badge, table } from "./views.js";

/**
 * @typedef {object} Offer
 * @property {string} id Its name on the hub.
 * @property {string} purpose
 * @property {Record<string, number>} weights In GiB, by precision, the best first.
 * @property {number} spare What each GPU needs beside them, in GiB: the driver, a step and a small cache.
 */

const GIB = 2 ** 30;
/** The part of a server's memory that workers may use. */
const HOST_SHARE = 0.9;

/** @param {string} name @param {Offer["weights"]} weights @returns {Offer} */
const deepseek = (name, weights, spare = 6) => ({
  id: `deepseek-ai/DeepSeek-${name}`,
  purpose: t("Chat and reasoning"),
  weights,
  spare,
});

/**
 * The language models' weights are those of `izar models plan`.
 * @type {Offer[]}
 */
export const CATALOGUE = [
  {
    id: "HuggingFaceTB/SmolLM2-135M-Instruct",
    purpose: t("A first test"),
    weights: { native: 0.3, int8: 0.2 },
    spare: 4,
  },
  {
    ...deepseek("V4.1-Flash", { native: 279.1 }, 38),
    purpose: t("The first choice for eight A100s, on Izar's engine or vLLM. Also needs 200 GiB of host memory."),
  },
  deepseek("R1-Distill-Qwen-1.5B", { native: 3.3, int8: 1.8, int4: 1.2 }),
  deepseek("R1-Distill-Qwen-7B", { native: 14.2, int8: 7.5, int4: 4.9 }),
  deepseek("R1-Distill-Qwen-14B", { native: 27.5, int8: 14.6, int4: 9.2 }),
  deepseek("R1-Distill-Qwen-32B", { native: 61, int8: 32.4, int4: 19.7 }),
  deepseek("R1-Distill-Llama-70B", { native: 131.4, int8: 69.8, int4: 41.9 }),
  deepseek("V4-Flash", { native: 145.5, "int4-experts": 168.7 }, 13),
  deepseek("R1", { native: 647.4, "int4-experts": 397.9 }, 9),
  { id: "BAAI/bge-small-zh-v1.5", purpose: t("Chinese knowledge bases"), weights: { int16: 0.1 }, spare: 2 },
  {
    id: "sentence-transformers/all-MiniLM-L6-v2",
    purpose: t("English knowledge bases"),
    weights: { int16: 0.1 },
    spare: 2,
  },
  { id: "openai/whisper-base", purpose: t("Speech to text"), weights: { int16: 0.3 }, spare: 2 },
];

/** @param {State} state */
export function showCatalogue(state) {
  /** @param {Offer} offer */
  function choose({ id }) {
    dialog.close();
    pull(state, id);
  }
  /** @param {{servers: Hardware[]}} hardware */
  const draw = ({ servers }) => [
    table(t("On an otherwise empty server"), { rows: CATALOGUE }, [
      [t("Model"), (row) => [row.id, muted(row.purpose)]],
      [
        t("Estimate"),
        (row) => (servers.length > 0 ? describe(estimate(row, servers)) : t("No agent is connected.")),
        "wrap",
      ],
      [t("Actions"), (row) => button(t("Pull"), () => choose(row)), "actions"],
    ]),
    muted(t("The controller checks exactly before it downloads. Other models can be pulled by their names.")),
  ];
  const dialog = inform(t("Catalogue"), panel(() => get("hardware", SLOW_MS), draw).element);
}

/**
 * The best precision that fits on GPUs, or else on a CPU, for which `split` is 0.
 * @param {Offer} offer
 * @param {Hardware[]} servers
 */
export function estimate({ weights, spare }, servers) {
  const layouts = Object.entries(weights).flatMap(([quant, gib]) =>
    servers.map(({ name, gpus, memory_bytes }) => {
      const memory = memory_bytes / GIB;
      // A CPU cannot use the native formats, and gets a quarter more for its cache.
      if (gpus === 0) return { name, quant, split: 0, fits: quant !== "native" && 1.25 * gib <= HOST_SHARE * memory };
      const split = Math.ceil(gib / (memory - spare));
      return { name, quant, split, fits: split > 0 && split <= gpus };
    }),
  );
  return layouts.find((one) => one.fits && one.split > 0) ?? layouts.find((one) => one.fits);
}

/** @param {ReturnType<typeof estimate>} layout */
function describe(layout) {
  if (!layout) return badge("too large");
  return [badge("fits"), muted(layout.split > 0 && `${layout.split} × `, `${layout.name}, ${layout.quant}`)];
}
