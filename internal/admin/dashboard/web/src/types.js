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
 * @property {string} collected_at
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
 * @property {KeepRule[]} [keep_rules]
 * @property {Block[]} [blocks]
 */

/**
 * @typedef {object} FarmEvent
 * @property {string} id
 * @property {string} time
 * @property {string} action
 * @property {string} [by]
 * @property {string[]} [images]
 * @property {number} [omitted_images]
 * @property {string} [target]
 * @property {string} [hosts]
 * @property {string} [reason]
 * @property {string} [end]
 * @property {string} [result]
 * @property {DeploymentDetails} [deployment]
 */

/**
 * @typedef {object} DeploymentDetails
 * @property {boolean} [pin]
 * @property {boolean} [engine]
 * @property {string[]} [platforms]
 * @property {string} [switched]
 */

/**
 * @typedef {object} Swarm
 * @property {string} image repository and digest
 * @property {object[]} [hosts]
 * @property {number} ready
 * @property {number} counted
 * @property {string} [error]
 */

/**
 * @typedef {object} Deployments
 * @property {FarmEvent[]} [recent] is missing if there is an error
 * @property {number} hidden
 * @property {number} hidden_newer
 * @property {FarmEvent} [selected]
 * @property {Swarm[]} [swarms]
 */

/**
 * @typedef {object} Audit
 * @property {FarmEvent[]} [events] is missing if there is an error
 * @property {boolean} stale
 */

export {};
