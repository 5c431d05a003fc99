// What an operator does in these tests: run p2pctl, restart nodes, publish images, and read the dashboard.
import assert from 'node:assert/strict';
import { after, afterEach } from 'node:test';
import { browser, control, eventually, hub, newPage, nodes, p2pctl, pull } from '../farm.js';

export { p2pctl, tryP2pctl } from '../farm.js';

const scriptErrors = [];

afterEach(async () => {
  await Promise.all(browser.contexts().map(context => context.close()));
  assert.deepEqual(scriptErrors.splice(0), []);
});
after(() => browser.close());

export const warm = (...args) => p2pctl('warm', '--wait', '100%', ...args);

export async function farmStatus() {
  return JSON.parse(await p2pctl('status', '-o', 'json'));
}

/** Returns the status of the node with this index, as p2pctl reports it. */
export async function memberOf(index) {
  const { members } = await farmStatus();
  return members.find(member => member.name === nodes[index].name);
}

async function send(method, url, body) {
  const response = await fetch(url, { method, body: JSON.stringify(body) });
  const text = await response.text();
  assert(response.ok, `${method} ${url}: ${text}`);
  return text;
}

export const stopNode = node => send('POST', `${control}/stop`, { node });
export const startNode = (node, ...env) => send('POST', `${control}/start`, { node, env });

export async function restartNode(node, ...env) {
  await stopNode(node);
  await startNode(node, ...env);
}

/** Points one or more tags at the upstream to a new image with layers of these sizes, and returns its digest. */
export function publish(repository, tags, ...sizes) {
  return send('POST', `${control}/publish`, { repository, tags: [tags].flat(), sizes });
}

/** Publishes an image, pulls it on the first node, and returns the name of its tag. */
export async function cacheImage(repository) {
  await publish(repository, '1', 4096);
  await pull([nodes[0]], repository, '1');
  return `docker.io/${repository}:1`;
}

export const addFault = fault => send('POST', `${hub}/hub/fault`, fault);
export const clearFaults = () => send('DELETE', `${hub}/hub/fault`);

/** Returns the digits of a digest that both the page and p2pctl show. */
export const short = digest => digest.slice('sha256:'.length).slice(0, 12);

/** Opens a node's dashboard in a new browser profile. The page accepts all confirmations. */
export async function open(hash, node = nodes[0]) {
  const page = await newPage({ baseURL: node.admin });
  page.on('pageerror', error => scriptErrors.push(error.stack));
  page.on('dialog', dialog => dialog.accept());
  await page.goto(`/#${hash}`);
  return page;
}

export async function enterToken(page, token) {
  await page.getByLabel('Admin token').fill(token);
  await page.keyboard.press('Enter');
}

export async function unlock(page, node = nodes[0]) {
  await button(page, 'Unlock').click();
  await enterToken(page, node.token);
  await button(page, 'Lock').waitFor();
}

export async function openUnlocked(hash, node = nodes[0]) {
  const page = await open(hash, node);
  await unlock(page, node);
  return page;
}

export const button = (page, name) => page.getByRole('button', { name, exact: true });
export const stat = (page, label) => page.locator('.stat', { has: page.getByText(label, { exact: true }) });
export const card = (page, title) => page.locator('.card', { has: page.getByRole('heading', { name: title }) });
export const row = (page, text) => page.locator('tbody tr', { hasText: text }).first();

/** Waits until an element contains all of the texts, in any case. */
export function shows(locator, ...texts) {
  return eventually(async () => {
    const actual = (await locator.allInnerTexts()).join('\n');
    for (const text of texts) {
      assert(actual.toLowerCase().includes(text.toLowerCase()), `the page shows "${actual}"; want "${text}"`);
    }
  });
}
