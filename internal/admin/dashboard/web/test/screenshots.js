// Writes the picture of the README, and all pages to .cache/screenshots.
import { browser, inEachLook, loaded, newPage, nodes, pretendLargeFarm, pull, setRate } from './farm.js';

const page = await newPage({ colorScheme: 'dark', deviceScaleFactor: 1.5 });
const shoot = name => inEachLook(page, look => page.screenshot({ path: `.cache/screenshots/${name}-${look}.png`, fullPage: true, scale: 'css' }));
const open = title => page.goto(`/#${title.toLowerCase()}`).then(() => loaded(page, title));

await pull(nodes, 'library/redis', '8');
await pull(nodes, 'library/redis', '8');
await open('Overview');
await setRate(7e6);
const pulling = pull(nodes.slice(0, -1), 'shop/api', '2.4');
pull(nodes.slice(-1), 'shop/api', '2.4').catch(() => {}); // the slow host is killed before it is ready
await page.getByText(/with Pullonce: [\d.]+ MiB/).waitFor();
await open('Deployment');
await page.locator('.node text', { hasText: /^[6-9]\d%/ }).first().waitFor();
await page.screenshot({ path: 'docs/dashboard.png', clip: { x: 0, y: 0, width: 1440, height: 862 } });
await shoot('deployment');
await pulling;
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
await page.getByText('not known yet').waitFor({ state: 'detached' });
await shoot('host');
await page.goto(`/#deployment?image=${await pretendLargeFarm(page)}`);
await page.getByText('988 others').waitFor();
await shoot('large-deployment');
for (const title of ['Hosts', 'Alarms']) await open(title).then(() => shoot(`large-${title.toLowerCase()}`));
await browser.close();
process.exit();
