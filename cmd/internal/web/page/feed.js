// Polls the endpoints of `gabion ui` while the tab is visible.

const interval = 2000;
const timeout = 30000;

const feeds = [];
let leaderlessSince = null;

/**
 * Takes the time of a status that no leader confirms, or null. Without a leader, a read takes up to
 * 20 s to fail, so every older reading counts as failed at once.
 */
export function setLeaderless(at) {
  if (Boolean(at) === Boolean(leaderlessSince)) return;
  leaderlessSince = at && new Date(at);
  for (const feed of feeds) feed.draw();
}

/** Feed passes each answer of one endpoint, as {data, read_at, error, code}, to a function. */
export class Feed {
  #show;
  #url = null;
  #last = null;
  #timer;
  #request;

  constructor(show) {
    this.#show = show;
    feeds.push(this);
    document.addEventListener("visibilitychange", () => this.#poll());
  }

  /** Switches to another URL, or stops if there is none. */
  follow(url) {
    if (url === this.#url) return;
    this.#url = url;
    this.#last = null;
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
    this.draw();
  }

  /** Shows the last answer, if there is one. */
  draw() {
    if (!this.#last) return;
    const old = leaderlessSince && new Date(this.#last.read_at) < leaderlessSince;
    this.#show(old ? { error: "the cluster has no leader", ...this.#last } : this.#last);
  }
}

async function read(url, cancelled) {
  try {
    const signal = AbortSignal.any([cancelled, AbortSignal.timeout(timeout)]);
    const response = await fetch(url, { signal });
    return response.ok ? await response.json() : { error: (await response.text()).trim(), code: response.status };
  } catch {
    return { error: "`gabion ui` does not answer", code: null };
  }
}
