// @ts-check
// The data of the latest events. Each signal is undefined until its first event arrives.
import { signal } from '@preact/signals';

/** @import { Audit, Deployments, Listing, Status } from './types.js' */

export const status = signal(/** @type {Status | undefined} */ (undefined));
export const images = signal(/** @type {Listing | undefined} */ (undefined));
export const deployments = signal(/** @type {Deployments | undefined} */ (undefined));
export const audit = signal(/** @type {Audit | undefined} */ (undefined));
