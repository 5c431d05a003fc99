// Writes the bundle to the directory in the first argument. It fails when the compressed script has 200 KiB or more.
import { readFileSync, writeFileSync } from 'node:fs';
import { gzipSync } from 'node:zlib';
import { build } from 'esbuild';

const outdir = process.argv[2];
await build({
  entryPoints: ['src/app.js', 'src/app.css', 'src/index.html', 'src/icon.svg'], outdir,
  bundle: true, minify: true, target: 'es2022', loader: { '.html': 'copy', '.svg': 'copy' },
});
const bundled = Object.entries(JSON.parse(readFileSync('package-lock.json')).packages).filter(([path, p]) => path && !p.dev);
writeFileSync(`${outdir}/licenses.txt`, bundled.map(([path]) => `${path.replace('node_modules/', '')}\n\n${readFileSync(`${path}/LICENSE`)}`).join('\n\n'));
const kib = gzipSync(readFileSync(`${outdir}/app.js`)).length / 1024;
console.log(`app.js: ${kib.toFixed(1)} KiB with gzip`);
if (kib >= 200) process.exit(1);
