// Package chaos looks for faults that no other test names. Clients pull while one host at a time is slow, stalled, restarted or out
// of disk, and the upstream stalls. The nodes are real, and have their default timeouts.
//
// A seed fixes the images and the faults, but not the timing of the machine. Run it with make chaos.
package chaos
