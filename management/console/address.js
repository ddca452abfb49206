// The address, as in `#/volumes?q=db&page=2`. It holds all that the user has chosen, so no update or reload loses that.

/** @returns {{section: string, name: string, parameters: URLSearchParams}} */
export function address() {
  const [, section = "", name = "", query = ""] = /^#\/([^/?]*)\/?([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  return { section, name: decode(name), parameters: new URLSearchParams(query) };
}

/** @param {string} text */
function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    // A typed address may have a lone percent sign.
    return text;
  }
}

/** @param {string} key @returns {string} empty if the address lacks it */
export function parameter(key) {
  return address().parameters.get(key) ?? "";
}

/** @param {string} section @param {string} [name] @param {Record<string, string>} [parameters] those that are empty are left out */
export function href(section, name = "", parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return `#/${section}${name && `/${encodeURIComponent(name)}`}${query && `?${query}`}`;
}

/** Returns the present address with other parameters. @param {Record<string, string>} changes */
export function hrefWith(changes) {
  const { section, name, parameters } = address();
  return href(section, name, { ...Object.fromEntries(parameters), ...changes });
}

/** Changes parameters without a step in the browser's history. @param {Record<string, string>} changes */
export function replaceParameters(changes) {
  history.replaceState(null, "", hrefWith(changes));
  window.dispatchEvent(new Event("hashchange"));
}
