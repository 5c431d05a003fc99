// @ts-check
// The WebSocket that delivers the node's events.

const PROTOCOL = 'pullonce';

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
 * @param {string} query
 * @param {string} token consists of visible ASCII characters, and is empty while the page is locked
 * @param {AbortSignal} signal
 * @param {(name: string, data: unknown) => void} handle
 * @returns {Promise<void>}
 */
export function receiveEvents(query, token, signal, handle) {
  const url = new URL(`v1/events?${query}`, location.href);
  url.protocol = url.protocol.replace('http', 'ws');
  const socket = new WebSocket(url, protocols(token));
  const close = () => socket.close();
  signal.addEventListener('abort', close);

  return new Promise((resolve, reject) => {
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
      resolve();
    };
  });
}
