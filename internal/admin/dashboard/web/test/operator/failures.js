// Tests how the dashboard handles failures and mistakes, on a farm of three servers and two agents.
import assert from 'node:assert/strict';
import test from 'node:test';
import { PATIENCE, browser, eventually, nodes } from '../farm.js';
import {
  button, cacheImage, enterToken, memberOf, open, openUnlocked, p2pctl, row, shows, startNode, stopNode, unlock,
} from './tools.js';

const AGENT = 3;

test('ten unlocked tabs work, and a row changes with its pin', async () => {
  const tag = await cacheImage('tabs/app');
  const profile = await browser.newContext({ baseURL: nodes[0].admin });
  profile.setDefaultTimeout(PATIENCE);
  let page;
  for (let tabs = 0; tabs < 10; tabs++) {
    page = await profile.newPage();
    await page.goto('/#images');
    await unlock(page);
  }

  page.on('dialog', dialog => dialog.accept());
  for (const [verb, opposite] of [['Pin', 'Unpin'], ['Unpin', 'Pin']]) {
    await button(page, `${verb} ${tag}`).click();
    await page.getByText(`${verb} ${tag}: done`).waitFor();
    assert(await button(page, `${opposite} ${tag}`).isVisible(), `the row is outdated after "${verb}"`);
  }
});

test('an agent offers only the actions that it can perform', async () => {
  const [server, agent] = [await memberOf(0), await memberOf(AGENT)];
  await cacheImage('agent/app');
  const page = await openUnlocked('images', nodes[AGENT]);
  await shows(page.locator('main'), 'agent/app', 'open the dashboard on a server');
  assert.equal(await page.locator('tbody button').count(), 0);

  await page.goto(`/#hosts?id=${server.id}`);
  await shows(page.locator('h1'), server.name);
  assert.equal(await button(page, `Drain ${server.name}`).count(), 0);

  await page.goto(`/#hosts?id=${agent.id}`);
  await button(page, `Drain ${agent.name}`).waitFor();
});

test('an invalid token gets a clear error, and Escape clears the field', async () => {
  const page = await open('overview');
  for (const token of ['   ', 'two words', 'пароль']) {
    await button(page, 'Unlock').click();
    await enterToken(page, token);
    await shows(page.locator('dialog [role=alert]'), 'only visible ASCII characters');

    await page.getByLabel('Admin token').fill('half a token');
    await page.keyboard.press('Escape');
    await eventually(async () => assert.equal(await page.getByLabel('Admin token').inputValue(), ''));
  }
});

test('links to unknown pulls and images explain the problem', async () => {
  const page = await open('pulls?id=0123abcd');
  await shows(page.locator('main'), '0123abcd is not among the recent pulls');

  await page.goto('/#deployment?image=demo');
  await shows(page.locator('main'), 'the link does not identify an image');
  assert.equal(await page.getByText('No connection').count(), 0);
});

test('a mistyped name is not called private', async () => {
  await fetch(`${nodes[0].registry}/v2/library/rediss/manifests/8`);
  const page = await open('pulls');
  await shows(page.locator('tbody tr').first(), 'name hidden');
  assert.doesNotMatch(await page.locator('tbody').innerText(), /private/);
});

test('the filter searches names and states', async () => {
  const names = Array.from({ length: 13 }, (_, i) => `filter/app${i}`);
  for (const name of names) {
    await cacheImage(name);
  }
  await p2pctl('pin', 'filter/app7:1');

  const page = await open('images');
  await row(page, 'filter/app12').waitFor();
  for (const [text, matches] of [['filter/app3 ', 1], ['filter pinned', 1], ['filter cached', 13], ['zebra', 0]]) {
    await page.getByLabel('Filter').fill(text);
    await eventually(async () => assert.equal(await page.locator('tbody tr').count(), matches, text));
  }
  await shows(page.locator('main'), 'Nothing matches');

  await page.getByLabel('Filter').fill('filter pinned');
  await row(page, 'filter/app7').getByRole('link').click();
  await shows(page.locator('h1'), 'filter/app7');
  await page.goBack();
  await eventually(async () => assert.equal(await page.getByLabel('Filter').inputValue(), 'filter pinned'));
  assert.equal(await page.locator('tbody tr').count(), 1);
});

test('a notice does not cover the focused control', async () => {
  const page = await openUnlocked('images');
  await page.setViewportSize({ width: 900, height: 400 });
  const pin = button(page, 'Pin docker.io/filter/app9:1');
  await pin.evaluate(element => element.scrollIntoView({ block: 'end' }));
  await pin.press('Enter');
  await shows(page.getByRole('status'), 'done');

  const isFocusVisible = () => {
    const { x, y, width, height } = document.activeElement.getBoundingClientRect();
    return document.activeElement.contains(document.elementFromPoint(x + width / 2, y + height / 2));
  };
  for (let presses = 0; presses < 8; presses++) {
    assert(await page.evaluate(isFocusVisible), `the focus is covered after ${presses} presses of Tab`);
    await page.keyboard.press('Tab');
  }
});

test('a disconnected page gives no verdict, and unlocking requires admin.token_file', async () => {
  const page = await open('overview', nodes[AGENT]);
  await shows(page.locator('main'), 'responding');
  await stopNode(AGENT);
  try {
    await shows(page.locator('main [role=alert]'), 'the node is not responding');
    await shows(page.locator('h1'), 'unknown');
    assert.equal(await page.locator('.health.good').count(), 0);
    assert.doesNotMatch(await page.locator('main').innerText(), /hosts responding/);

    for (const title of ['Hosts', 'Images', 'Deployment', 'Pulls', 'Catalog']) {
      await page.getByRole('link', { name: title, exact: true }).click();
      await shows(page.locator('h1'), title);
      assert.doesNotMatch(await page.locator('main').innerText(), /Loading|active/, title);
    }
  } finally {
    await startNode(AGENT, 'P2PD_ADMIN_TOKEN_FILE=');
  }

  await button(page, 'Unlock').click();
  await enterToken(page, nodes[AGENT].token);
  await shows(page.locator('dialog [role=alert]'), 'set admin.token_file');
});
