// @ts-check
// Identifies and abbreviates images and hosts. Nothing here needs a browser.

/** @import { Image } from './types.js' */

const MAX_LABEL_LENGTH = 18;

/**
 * Returns an image's repository and digest. These identify its layers, whichever tags it has.
 * @param {string} name
 */
export function withoutTag(name) {
  return name.replace(/:[^:/@]+@/, '@');
}

/**
 * Returns the entry that describes an image best: the one with exactly this name, or else a pinned one.
 * @param {Image[]} images
 * @param {string} name
 */
export function findImage(images, name) {
  const entries = images.filter(image => withoutTag(image.name) === withoutTag(name));
  return entries.find(image => image.name === name) ?? entries.find(image => image.state.pinned) ?? entries.at(0);
}

/**
 * Returns a short label for each host name. Different names get different labels, even if that makes them long.
 * @param {string[]} names
 */
export function hostLabels(names) {
  /** @type {((name: string) => string)[]} */
  const abbreviations = [
    name => shorten(withoutDomain(name), 7),
    name => shorten(withoutDomain(name), 0),
    name => shorten(name, 7),
    withoutDomain,
  ];
  const distinct = new Set(names).size;
  const candidates = abbreviations.map(abbreviate => names.map(abbreviate));
  return candidates.find(labels => new Set(labels).size === distinct) ?? names;
}

/** @param {string} name */
function withoutDomain(name) {
  const isAddress = /^[\d.]+$/.test(name);
  return isAddress ? name : name.split('.')[0];
}

/**
 * Shortens a long name by omitting the characters that follow its head.
 * @param {string} name
 * @param {number} headLength
 */
function shorten(name, headLength) {
  if (name.length <= MAX_LABEL_LENGTH) {
    return name;
  }
  const tailLength = MAX_LABEL_LENGTH - headLength - 1;
  return `${name.slice(0, headLength)}…${name.slice(-tailLength)}`;
}

/**
 * Reports whether a text contains every word of a filter, in any case.
 * @param {string} text
 * @param {string} filter
 */
export function matchesFilter(text, filter) {
  const lowercase = text.toLowerCase();
  return filter.toLowerCase().split(/\s+/).every(word => lowercase.includes(word));
}
