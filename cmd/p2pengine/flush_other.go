//go:build !linux

package main

// flush does nothing: engines of other systems keep their images in a virtual machine.
func flush(string) error { return nil }
