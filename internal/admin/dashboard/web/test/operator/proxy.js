// A misconfigured reverse proxy.
import { once } from 'node:events';
import { createServer, request } from 'node:http';

/**
 * Forwards requests to target until the test t ends, and returns the proxy's URL. The proxy either drops the Upgrade
 * header, or forwards it and rewrites Host but not Origin.
 */
export async function startProxy(t, target, forwardsUpgrade) {
  const proxy = createServer((incoming, outgoing) => {
    const headers = { ...incoming.headers };
    if (forwardsUpgrade) {
      headers.host = new URL(target).host;
    } else {
      delete headers.upgrade;
      delete headers.connection;
    }

    const forwarded = request(target + incoming.url, { headers }, response => {
      response.pipe(outgoing.writeHead(response.statusCode, response.headers));
    });
    forwarded.on('error', () => outgoing.destroy()).end();
  });

  await once(proxy.listen(0, '127.0.0.1'), 'listening');
  t.after(() => proxy.close().closeAllConnections());
  return `http://127.0.0.1:${proxy.address().port}`;
}
