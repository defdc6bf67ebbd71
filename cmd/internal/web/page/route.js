// The URL's hash, #/VIEW?PARAMETERS, which holds all navigation state.

export const views = ["overview", "volumes", "events", "groups", "backups", "deleted"];

/** Returns the current view and its parameters. */
export function route() {
  const [, name, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/);
  const view = views.includes(name) ? name : views[0];
  return { ...Object.fromEntries(new URLSearchParams(query)), view };
}

/** Returns a query string of the parameters that have a value. */
export function queryOf(parameters) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value));
  return query.size > 0 ? `?${query}` : "";
}

export const hashOf = ({ view, ...parameters }) =>
  `#/${view === views[0] ? "" : view}${queryOf(parameters)}`;

/** Returns the hash of the current route with some parameters changed. */
export const hashWith = (changes) => hashOf({ ...route(), ...changes });

/** Goes to a hash at once. With replace, it leaves no entry in the browser's history. */
export function go(hash, { replace = false } = {}) {
  history[replace ? "replaceState" : "pushState"](null, "", hash);
  dispatchEvent(new HashChangeEvent("hashchange"));
}
