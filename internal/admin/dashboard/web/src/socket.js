// @ts-check
// The WebSocket that delivers the node's events.

const PROTOCOL = 'pullonce';

/** Explains why the WebSocket fails although ordinary requests succeed. */
export const PROXY_PROBLEM = 'it responds to HTTP requests, but not to WebSocket requests. A reverse proxy must ' +
  'forward the Upgrade and Connection headers. If it changes the Host header, it must change Origin to match, but ' +
  "only if Origin is the proxy's own origin";

// The node's clock minus performance.now(), in milliseconds. A delayed event makes it too low, never too high.
let clockOffset = Date.now() - performance.now();

/** Returns the time on the node's clock, in milliseconds. The browser may run on a machine with another time. */
export function nodeTime() {
  return clockOffset + performance.now();
}

/**
 * Returns the subprotocols to request. One of them carries the admin token, because a WebSocket cannot have headers.
 * @param {string} token
 */
function protocols(token) {
  const hex = [...token].map(character => character.charCodeAt(0).toString(16)).join('');
  return token ? [PROTOCOL, `bearer.${hex}`] : [PROTOCOL];
}

/**
 * Passes each event to handle, until the connection closes or the signal aborts. It fails if handle throws an error.
 * The result reports whether the connection was established.
 * @param {string} query
 * @param {string} token consists of visible ASCII characters, and is empty while the page is locked
 * @param {AbortSignal} signal
 * @param {(name: string, data: unknown) => void} handle
 * @returns {Promise<boolean>}
 */
export function receiveEvents(query, token, signal, handle) {
  const url = new URL(`v1/events?${query}`, location.href);
  url.protocol = url.protocol.replace('http', 'ws');
  const socket = new WebSocket(url, protocols(token));
  const close = () => socket.close();
  signal.addEventListener('abort', close);

  return new Promise((resolve, reject) => {
    let wasOpen = false;
    socket.onopen = () => {
      wasOpen = true;
    };
    socket.onmessage = message => {
      try {
        const { name, data, sent } = JSON.parse(message.data);
        clockOffset = Date.parse(sent) - performance.now();
        handle(name, data);
      } catch (error) {
        close();
        reject(error);
      }
    };
    socket.onclose = () => {
      signal.removeEventListener('abort', close);
      resolve(wasOpen);
    };
  });
}
