//go:build system

package main

import (
	"testing"

	"github.com/pullonce/pullonce/test/needs"
)

func TestSystemScripts(t *testing.T) {
	needs.Program(t, "strace")
	runScripts(t, "testdata/system")
}
