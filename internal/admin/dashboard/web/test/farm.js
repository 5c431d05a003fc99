// The farm that scripts/browser has started, and a browser for it.
import { execFile, execSync } from 'node:child_process';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import { chromium } from 'playwright-core';

const PATIENCE = 180_000; // for a very busy machine
export const { hub, nodes, tokenService } = JSON.parse(process.env.FARM);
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

// get returns the body of a successful answer. It tries again after a failure.
export const get = (url, options) => eventually(async () => {
  const response = await fetch(url, options), body = await response.text();
  if (!response.ok) throw new Error(`${url}: ${response.status} ${body}`);
  return body;
});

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
