// Writes the picture of the README, and all pages to .cache/screenshots.
import { writeFile } from 'node:fs/promises';
import { browser, eventually, get, inEachLook, loaded, newPage, nodes, pretendLargeFarm, pull, setRate, tryP2pctl } from './farm.js';

const page = await newPage({ colorScheme: 'dark', viewport: { width: 1440, height: 924 }, deviceScaleFactor: 1.5 });
const shoot = name => inEachLook(page, look => page.screenshot({ path: `.cache/screenshots/${name}-${look}.png`, fullPage: true, scale: 'css' }));
const open = title => page.goto(`/#${title.toLowerCase()}`).then(() => loaded(page, title));

// checkHealthy throws an error if the farm has any warnings.
async function checkHealthy() {
  const { warnings } = JSON.parse(await get(`${nodes[0].admin}/v1/status`));
  if (warnings.length) throw new Error(`the farm has warnings: ${JSON.stringify(warnings)}`);
}

// shootWithoutAlarm returns a screenshot of a deployment in progress. It throws an error if the page shows an alarm, which a busy
// machine can trigger briefly.
async function shootWithoutAlarm() {
  const linkWithoutBadge = page.getByRole('link', { name: 'Alarms', exact: true });
  await linkWithoutBadge.waitFor();
  await page.locator('.node text', { hasText: /^[5-9]\d%/ }).first().waitFor();
  const wasHealthy = await linkWithoutBadge.isVisible();
  const picture = await page.screenshot({ clip: { x: 0, y: 0, width: 1440, height: 924 } });
  if (!wasHealthy || !await linkWithoutBadge.isVisible()) throw new Error('the screenshot shows an alarm');
  return picture;
}

await eventually(checkHealthy);
await pull(nodes, 'library/redis', '8');
await pull(nodes, 'library/redis', '8');
await open('Overview');
await setRate(7e6);
const warming = tryP2pctl('warm', 'shop/api:2.4', '--pin', '--wait', '85%'); // the slow host is killed before it is ready
await page.getByText(/with Pullonce: [\d.]+ MiB/).waitFor();
await open('Deployment');
await writeFile('docs/dashboard.png', await eventually(shootWithoutAlarm));
await shoot('deployment');
await warming;
await pull([nodes[0]], 'shop/api', '2.4');
for (const title of ['Overview', 'Hosts', 'Images', 'Catalog', 'Pulls']) await open(title).then(() => shoot(title.toLowerCase()));
await page.getByRole('link', { name: 'shop/api:2.4' }).first().click();
await page.locator('.waterfall').waitFor();
await shoot('waterfall');
process.kill(nodes.at(-1).pid, 'SIGKILL');
await open('Alarms');
await page.getByText(/^began/).first().waitFor();
await shoot('alarms');
await open('Hosts');
await page.getByRole('link', { name: 'web-2' }).first().click();
await page.getByText('If you reboot this host').waitFor();
await shoot('host');
await page.goto(`/#deployment?image=${await pretendLargeFarm(page)}`);
await page.getByText('988 others').waitFor();
await shoot('large-deployment');
for (const title of ['Hosts', 'Alarms']) await open(title).then(() => shoot(`large-${title.toLowerCase()}`));
await browser.close();
process.exit();
