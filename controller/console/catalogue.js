// @ts-check
// A short list of models to begin with, and an estimate of where each fits.
//
// The estimate needs no hub, so it also works in a closed network. The controller calculates exactly before a pull.

import { SLOW_MS, get } from "./api.js";
import { button, h } from "./dom.js";
import { ALL_KINDS, KINDS } from "./kinds.js";
import { muted, panel } from "./parts.js";
import { t } from "./text.js";
import { badge } from "./views.js";

/**
 * @typedef {object} Offer
 * @property {Kind} kind
 * @property {string} id Its name on the hub.
 * @property {string} purpose
 * @property {Record<string, number>} weights In GiB, by precision, the best first.
 * @property {number} spare What each GPU needs beside them, in GiB: the driver, a step and a small cache.
 */

const GIB = 2 ** 30;
/** The part of a server's memory that workers may use. */
export const HOST_SHARE = 0.9;

/** @param {Kind} kind @param {string} id @param {string} purpose @param {Offer["weights"]} weights @returns {Offer} */
const offer = (kind, id, purpose, weights, spare = kind === "chat" ? 6 : 2) => ({ kind, id, purpose, weights, spare });

/** @param {string} name @param {Offer["weights"]} weights @param {number} [spare] */
const deepseek = (name, weights, spare) =>
  offer("chat", `deepseek-ai/DeepSeek-${name}`, t("Chat and reasoning"), weights, spare);

/**
 * The language models' weights are those of `izar models plan`. The others follow from the number of parameters.
 * @type {Offer[]}
 */
export const CATALOGUE = [
  offer("chat", "HuggingFaceTB/SmolLM2-135M-Instruct", t("A first test"), { native: 0.3, int8: 0.2 }, 4),
  offer(
    "chat",
    "HuggingFaceTB/SmolLM2-1.7B-Instruct",
    t("English chat on a CPU"),
    { native: 3.2, int8: 1.7, int4: 1 },
    4,
  ),
  offer("chat", "Qwen/Qwen3.5-9B", t("Chat, tools and images"), { native: 17.5, int8: 9.7, int4: 6.9 }, 8),
  offer("chat", "Qwen/Qwen3.6-27B", t("Chat, tools and images"), { native: 51, int8: 27.6, int4: 17.6 }, 12),
  {
    ...deepseek("V4.1-Flash-1017", { native: 279.1 }, 38),
    purpose: t("The first choice for eight A100s, on Izar's engine or vLLM. Also needs 240 GiB of host memory."),
  },
  deepseek("R1-Distill-Qwen-1.5B", { native: 3.3, int8: 1.8, int4: 1.2 }),
  deepseek("R1-Distill-Qwen-7B", { native: 14.2, int8: 7.5, int4: 4.9 }),
  deepseek("R1-Distill-Qwen-14B", { native: 27.5, int8: 14.6, int4: 9.2 }),
  deepseek("R1-Distill-Qwen-32B", { native: 61, int8: 32.4, int4: 19.7 }),
  deepseek("R1-Distill-Llama-70B", { native: 131.4, int8: 69.8, int4: 41.9 }),
  deepseek("V4-Flash-0731", { native: 145.5, "int4-experts": 168.7 }, 13),
  deepseek("R1", { native: 647.4, "int4-experts": 397.9 }, 9),
  offer("embedding", "BAAI/bge-small-zh-v1.5", t("Chinese knowledge bases"), { int16: 0.1 }),
  offer("embedding", "sentence-transformers/all-MiniLM-L6-v2", t("English knowledge bases"), { int16: 0.1 }),
  offer("embedding", "Qwen/Qwen3-Embedding-0.6B", t("Many languages"), { int16: 1.2 }),
  offer("rerank", "BAAI/bge-reranker-v2-m3", t("Many languages"), { int16: 1.1 }),
  offer("rerank", "cross-encoder/ms-marco-MiniLM-L6-v2", t("English knowledge bases"), { int16: 0.1 }),
  offer("speech", "openai/whisper-base", t("Many languages"), { int16: 0.3 }),
];

/**
 * The library's model that may be `OWNER/NAME`. A cluster does not record where a model came from, so this goes by
 * the name, and only the user can decide.
 * @param {Model[]} models @param {string} id
 */
export function namesake(models, id) {
  const plain = (/** @type {string} */ name) => name.toLowerCase().replace(/-instruct$/, "");
  const found = models.filter((one) => one.name === id || plain(one.name) === plain(id.split("/")[1] ?? ""));
  return found.find((one) => one.deployments.length > 0) ?? found.at(-1);
}

/** @param {Model} model */
export const whereIs = ({ name, deployments: [deployment] }) =>
  deployment ? t("Deployed as {0}", deployment) : t("In the library as {0}", name);

/** The offers as cards, by kind. @param {Promise<Model[]>} library @param {(id: string) => void} choose */
export function catalogue(library, choose) {
  /** @param {Offer} offer @param {Hardware[]} servers @param {Model[]} models */
  function card(offer, servers, models) {
    const [owner, name] = offer.id.split("/");
    const present = namesake(models, offer.id);
    const content = [
      h("b", null, name),
      h("span", { class: "muted" }, `${owner} · ${offer.purpose}`),
      present && h("span", { class: "tag" }, whereIs(present)),
      h(
        "span",
        { class: "row" },
        servers.length > 0 ? describe(estimate(offer, servers)) : t("No agent is connected."),
      ),
    ];
    return button(content, () => choose(offer.id), { class: "offer" });
  }
  /** @param {[{servers: Hardware[], usable_servers?: Hardware[]}, Model[]]} loaded */
  const draw = ([{ servers, usable_servers = servers }, models]) => [
    h("h3", null, t("Catalogue")),
    muted(t("The fit is an estimate for an otherwise empty server. The controller checks it before it downloads.")),
    ALL_KINDS.map((kind) => [
      h("h4", null, KINDS[kind].title),
      h(
        "div",
        { class: "offers" },
        CATALOGUE.filter((offer) => offer.kind === kind).map((offer) => card(offer, usable_servers, models)),
      ),
    ]),
  ];
  return h("div", { class: "catalogue" }, panel(() => Promise.all([get("hardware", SLOW_MS), library]), draw).element);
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
      const fewest = Math.ceil(gib / (memory - spare));
      // Powers of two divide these models evenly, which the controller prefers.
      const even = 2 ** Math.ceil(Math.log2(fewest));
      return { name, quant, split: even <= gpus ? even : fewest, fits: fewest > 0 && fewest <= gpus };
    }),
  );
  return layouts.find((one) => one.fits && one.split > 0) ?? layouts.find((one) => one.fits);
}

/** @param {ReturnType<typeof estimate>} layout */
function describe(layout) {
  if (!layout) return badge("too large");
  return [badge("fits"), h("span", null, layout.split > 0 && `${layout.split} × `, `${layout.name}, ${layout.quant}`)];
}
