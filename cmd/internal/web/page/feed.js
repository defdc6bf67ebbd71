// Polls the endpoints of `gabion ui` while the tab is visible.

const interval = 2000;
const timeout = 30000;

/** Feed passes each answer of one endpoint, as {data, read_at, error}, to a function. */
export class Feed {
  #show;
  #url = null;
  #last = {};
  #timer;
  #request;

  constructor(show) {
    this.#show = show;
    document.addEventListener("visibilitychange", () => this.#poll());
  }

  /** Switches to another URL, or stops if there is none. */
  follow(url) {
    if (url === this.#url) return;
    this.#url = url;
    this.#last = {};
    this.#poll();
  }

  async #poll() {
    clearTimeout(this.#timer);
    this.#request?.abort();
    if (!this.#url || document.hidden) return;
    const { signal } = (this.#request = new AbortController());
    const answer = await read(this.#url, signal);
    if (signal.aborted) return;
    this.#timer = setTimeout(() => this.#poll(), interval);
    this.#last = "data" in answer ? answer : { ...this.#last, ...answer };
    this.#show(this.#last);
  }
}

async function read(url, cancelled) {
  try {
    const signal = AbortSignal.any([cancelled, AbortSignal.timeout(timeout)]);
    const response = await fetch(url, { signal });
    return response.ok ? await response.json() : { error: (await response.text()).trim() };
  } catch {
    return { error: "`gabion ui` does not answer" };
  }
}
