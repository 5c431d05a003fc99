// Runs the tests that share one farm of three servers and two agents.
import './agreement.js';
import './deployments.js';
import './failures.js';
