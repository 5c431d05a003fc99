// Command p2psim runs the piece scheduler of package swarm in a farm of simulated hosts, and prints how close their
// pull times are to the theoretical minimum.
package main

import (
	"fmt"
	"io"
	"os"
)

func main() {
	os.Exit(run(os.Args[1:], os.Stdout, os.Stderr))
}

// run parses the arguments, runs the simulations and prints their results. It returns the exit code: 0 on success, 1 on
// failure, or 2 for a usage error.
func run(args []string, stdout, stderr io.Writer) int {
	o, err := parse(args, stderr)
	if err != nil {
		fmt.Fprintln(stderr, "p2psim:", err)
		return 2
	}
	if o.help {
		return 0
	}
	return simulate(o, stdout, stderr)
}
