import js from '@eslint/js';
import stylistic from '@stylistic/eslint-plugin';
import globals from 'globals';

// These files have a denser style, and are not checked. Every other file is.
const unchecked = [
  'build.js',
  'src/{alarms,app,format,lists,model,overview,parts,progress,pulls,state}.js',
  'test/{farm,figures,model,pages,screenshots}.js',
];

export default [
  { ignores: unchecked },
  js.configs.recommended,
  {
    plugins: { stylistic },
    rules: {
      curly: 'error',
      eqeqeq: 'error',
      'one-var': ['error', 'never'],
      'prefer-const': 'error',
      'stylistic/brace-style': 'error',
      'stylistic/max-len': ['error', 120],
      'stylistic/max-statements-per-line': 'error',
      'stylistic/semi': 'error',
    },
  },
  { files: ['src/**'], languageOptions: { globals: globals.browser } },
  { files: ['test/**'], languageOptions: { globals: { ...globals.node, ...globals.browser } } },
];
