// The farm that scripts/browser has started, and a browser for it.
import assert from 'node:assert/strict';
import { execFile, execSync } from 'node:child_process';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import { chromium } from 'playwright-core';

export const PATIENCE = Number(process.env.PATIENCE ?? 180_000); // for a very busy machine
export const { control, hub, nodes, programs, tokenService } = JSON.parse(process.env.FARM);
export const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? execSync('command -v chromium').toString().trim(), timeout: PATIENCE, args: ['--disable-gpu', '--disable-quic'],
});

// newPage returns an empty tab without animations.
export async function newPage(options) {
  const page = await browser.newPage({ baseURL: nodes[0].admin, viewport: { width: 1440, height: 900 }, reducedMotion: 'reduce', ...options });
  page.setDefaultTimeout(PATIENCE);
  return page;
}

// eventually returns the first result of f that is no exception. It throws the last one after PATIENCE and at least three attempts.
export async function eventually(f) {
  for (let end = Date.now() + PATIENCE, attempts = 0; ; await sleep(500)) {
    try {
      return await f();
    } catch (e) {
      if (++attempts >= 3 && Date.now() > end) throw e;
    }
  }
}

// get returns the body of a successful response. It retries after a failure.
export const get = (url, options) => eventually(async () => {
  const response = await fetch(url, options), body = await response.text();
  if (!response.ok) throw new Error(`${url}: ${response.status} ${body}`);
  return body;
});

/** Runs p2pctl on the first server, and returns its exit code and all of its output. */
export function tryP2pctl(...args) {
  const env = { ...process.env, P2PCTL_ADDRESS: nodes[0].socket };
  return new Promise(resolve => {
    execFile(`${programs}/p2pctl`, args, { env }, (error, stdout, stderr) => {
      resolve({ code: error?.code ?? 0, stdout, output: stdout + stderr });
    });
  });
}

/** Returns the standard output of p2pctl. It repeats a failed command, because a busy farm can lose its leader. */
export function p2pctl(...args) {
  const degraded = 3;
  return eventually(async () => {
    const { code, stdout, output } = await tryP2pctl(...args);
    assert([0, degraded].includes(code), `p2pctl ${args.join(' ')} exited with ${code}: ${output}`);
    return stdout;
  });
}

// setRate limits the upstream's link, in bytes a second. 0 means no limit.
export const setRate = rate => get(`${hub}/hub/rate`, { method: 'POST', body: JSON.stringify({ rate }) });

// accept has the media types that container engines accept. Without both kinds of index, the farm lists an image without its tag.
const accept = [
  'oci.image.manifest.v1', 'oci.image.index.v1', 'docker.distribution.manifest.v2', 'docker.distribution.manifest.list.v2',
].map(type => `application/vnd.${type}+json`).join(', ');

// pull pulls an image on these hosts, three layers at a time. It uses curl, because fetch would keep this process too busy for the browser.
export const pull = (hosts, repository, tag, authorization = '') => Promise.all(hosts.map(async ({ registry }) => {
  const read = (path, output) => eventually(() => promisify(execFile)('curl', [
    '-fsS', '--noproxy', '*', '-o', output, '-H', `Accept: ${accept}`, '-H', `Authorization:${authorization}`,
    `${registry}/v2/${repository}/${path}`,
  ]));
  const { config, layers } = JSON.parse((await read(`manifests/${tag}`, '-')).stdout), queue = [config, ...layers];
  await Promise.all([1, 2, 3].map(async () => { while (queue.length) await read(`blobs/${queue.shift().digest}`, '/dev/null'); }));
}));

// loaded waits until the page with this title shows its data.
export const loaded = (page, title) => page.locator(`body:has([aria-current=page][href="#${title.toLowerCase()}"]) main:has(h1):not(:has(.pending))`).waitFor();

// inEachLook calls f for a desktop and a phone, light and dark.
export async function inEachLook(page, f, looks = [[390, 'dark'], [390, 'light'], [1440, 'dark'], [1440, 'light']]) {
  for (const [width, colorScheme] of looks) {
    await page.setViewportSize({ width, height: 900 });
    await page.emulateMedia({ colorScheme });
    await f(`${width}-${colorScheme}`);
  }
}

// pretendLargeFarm replaces the events of a page by those of 1,000 hosts, and returns the image that they receive. 20 hosts are gone, and
// 200 have a full disk.
export async function pretendLargeFarm(page) {
  const status = JSON.parse(await get(`${nodes[0].admin}/v1/status`)), ids = Array.from({ length: 1000 }, (_, i) => `host-${i}`);
  const template = status.members.find(m => m.node), isGone = i => i % 50 === 7, size = 2 ** 28;
  Object.assign(template.node.store, { max_bytes: 50 * 2 ** 30, budget_bytes: 2 * 2 ** 30 });
  const members = ids.map((id, i) => ({ ...template, id, name: id, server: i < 3, ...(isGone(i) && { state: 'gone', node: null }) }));
  const warn = (has, warning) => ids.filter((_, i) => has(i)).map(id => ({ member: id, name: id, since: status.collected_at, ...warning }));
  const warnings = [
    ...warn(isGone, { kind: 'unreachable', text: 'is gone', degrades: true }).map(w => ({ ...w, advice: `run \`p2pctl node rm ${w.name}\`` })),
    ...warn(i => i % 5 === 1, { kind: 'disk', text: 'cache reduced to 2 GiB', advice: 'free disk space on that host', degrades: false }),
  ];
  Object.assign(status, { members, warnings, self: ids[0], degraded: true, summary: 'The farm needs attention: host-7 is gone.' });
  status.coverage = ['On 979 hosts such as host-0, Docker is set up to use the farm only for public Docker Hub images.', 'On host-3, Podman is not set up to use the farm.'];
  Object.assign(status, { verdict: 'The farm needs attention.', problems: '20 warnings and 200 notices', saved_total: 0, saved_today: 0 });
  Object.assign(status.totals, { members: 1000, answered: 980 });
  const hosts = ids.map((id, i) => {
    const bytes = size * (i % 100 === 3 ? 0.125 : Math.min(1, 0.75 + (i % 4) / 8)), pieces = '9'.repeat(8 * bytes / size).padEnd(8, '0');
    return isGone(i) ? { id, error: 'is gone' } : { id, ready: bytes === size, layers: [{ bytes, receiving: true, pieces }], from_peers: { [ids.at(i - 1)]: bytes } };
  });
  const swarm = { image: 'docker.io/large:1', at: status.collected_at, layers: [{ digest: 'sha256:0', size }], platforms: [[0]], hosts, ready: hosts.filter(h => h.ready).length, counted: 1000, upstream_bytes: 0, peer_bytes: 900 * size };
  const events = Object.entries({ status, images: { hidden: 0 }, swarm }).map(([name, data]) => JSON.stringify({ name, data, sent: status.collected_at }));
  let pretending = true;
  await page.routeWebSocket(/v1\/events/, socket => {
    if (!pretending) return socket.connectToServer();
    for (const event of events) socket.send(event);
    const keepAlive = setInterval(() => socket.send(events[1]), 5000).unref();
    socket.onClose(() => clearInterval(keepAlive));
  });
  page.stopPretending = () => { pretending = false; };
  await page.reload(); // the route applies only to new documents
  return swarm.image;
}
