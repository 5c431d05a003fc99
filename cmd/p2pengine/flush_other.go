//go:build !linux

package main

// flush does nothing. On systems other than Linux, engines store their images in a virtual machine.
func flush(string) error { return nil }
