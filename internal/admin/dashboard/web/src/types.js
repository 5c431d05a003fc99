// @ts-check
// The parts of the node's events that the type-checked files use. views.go defines the events.

/**
 * @typedef {object} Member
 * @property {string} id
 * @property {string} name
 * @property {boolean} server
 * @property {{ drain?: { drained: boolean } } | null} node is null if the member did not respond
 * @property {string[]} [reboot_risks]
 */

/**
 * @typedef {object} Status
 * @property {string} self
 * @property {Member[]} members
 * @property {Record<string, string>} [drains]
 */

/**
 * @typedef {object} Drain
 * @property {boolean} drained
 * @property {string} waiting
 * @property {string} [failed]
 * @property {string} summary
 */

/**
 * @typedef {object} ImageState
 * @property {string} [text]
 * @property {boolean} [blocked]
 * @property {string} [block_reason]
 * @property {boolean} [pinned]
 * @property {boolean} [pinned_elsewhere]
 * @property {boolean} [held]
 */

/**
 * @typedef {object} Image
 * @property {string} name includes the digest
 * @property {string} kind
 * @property {ImageState} state
 */

/**
 * @typedef {object} KeepRule
 * @property {string} name
 * @property {string} [digest]
 * @property {string} hosts
 * @property {string} [error]
 */

/**
 * @typedef {object} Block
 * @property {string} digest
 * @property {string} [name]
 * @property {string} reason
 * @property {string} since
 */

/**
 * @typedef {object} Listing
 * @property {Image[]} [images]
 * @property {string} [latest]
 * @property {KeepRule[]} [keep_rules]
 * @property {Block[]} [blocks]
 */

export {};
