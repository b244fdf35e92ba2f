// @ts-check
// Streams one answer of the playground, and shows its thinking, its text, its sources and its speed.

import { Refusal, lines, send, session, withinRate } from "./api.js";
import { h, patch } from "./dom.js";
import { markdown } from "./markdown.js";
import { passage } from "./parts.js";
import { number, t } from "./text.js";

/** Laying out the whole answer for each of many tokens would freeze the page. */
const DRAW_MS = 80;

/** @type {Record<string, string>} */
const ENDINGS = { length: t("cut off at the token limit"), content_filter: t("ended by the word filter") };

export class Answer {
  text = "";
  #tokens = 0;
  #ending = "";
  #request = "";
  /** When the request was sent, and when its first and its last token came. */
  #times = { sent: performance.now(), first: 0, last: 0 };
  #timer = 0;

  #thought = h("div", { class: "thought" });
  #thinking = h("details", { open: true, hidden: true }, h("summary", null, t("Thinking")), this.#thought);
  #body = h("div", { class: "markdown" });
  #figures = h("div", { class: "figures" }, "…");
  element = h("div", { class: "answer" }, this.#thinking, this.#body, this.#figures);

  /** @param {boolean} mayExplain @param {() => void} drawn */
  constructor(mayExplain, drawn) {
    this.mayExplain = mayExplain;
    this.drawn = drawn;
  }

  /** @param {Fields} request @param {AbortController} controller */
  async stream(request, controller) {
    const body = { ...request, stream: true, stream_options: { include_usage: true } };
    const options = { body, secret: session.projectSecret, signal: controller.signal };
    try {
      const response = await withinRate(() => send("POST", "/v1/chat/completions", options));
      this.#request = response.headers.get("X-Request-Id");
      for await (const line of lines(response, controller)) {
        const data = line.startsWith("data:") && line.slice(5).trim();
        if (data === "[DONE]") return;
        if (data) this.#add(JSON.parse(data));
        this.#timer ||= setTimeout(() => this.#draw(), DRAW_MS);
      }
      throw new Error("the stream ended early");
    } finally {
      this.#draw();
    }
  }

  /** @param {Chunk} chunk */
  #add({ choices, usage, sources, error }) {
    if (error) throw new Refusal(500, error.message);
    const { content, reasoning_content } = choices[0]?.delta ?? {};
    if (content || reasoning_content) {
      this.#times.last = performance.now();
      this.#times.first ||= this.#times.last;
      this.#tokens += 1;
    }
    if (reasoning_content) {
      this.#thinking.hidden = false;
      this.#thought.append(reasoning_content);
    }
    if (content && !this.text) this.#thinking.open = false;
    this.text += content ?? "";
    // Until the exact number arrives, each piece counts as one token.
    this.#tokens = usage?.completion_tokens ?? this.#tokens;
    this.#ending ||= ENDINGS[choices[0]?.finish_reason ?? ""];
    if (sources) {
      const files = [...new Set(sources.map((source) => source.filename))].join(", ");
      this.#body.after(
        h(
          "details",
          { class: "sources" },
          h("summary", null, t("Sources: {0}", files || t("none"))),
          sources.map(passage),
        ),
      );
    }
  }

  #draw() {
    clearTimeout(this.#timer);
    this.#timer = 0;
    const { sent, first, last } = this.#times;
    const rate = last > first ? (1000 * (this.#tokens - 1)) / (last - first) : null;
    patch(this.#body, markdown(this.text));
    patch(
      this.#figures,
      this.#request &&
        h(
          "span",
          null,
          t(
            "{0} tokens · {1} tokens/s · first token after {2} ms",
            this.#tokens,
            number(rate),
            number(first ? Math.round(first - sent) : null),
          ),
          this.#ending && ` · ${this.#ending}`,
          " · ",
          this.mayExplain ? h("a", { href: `#requests/${this.#request}` }, t("Explain")) : this.#request,
        ),
    );
    this.drawn();
  }
}
