//go:build linux

package main

import (
	"flag"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
)

// quickDivisor is the factor by which -quick reduces sizes.
const quickDivisor = 8

type options struct {
	only    []string
	runs    int
	quick   bool
	against string // commit to compare with
	dir     string // parent of the temporary data directory
	json    string // file for the results
	profile string // directory for CPU profiles; empty disables profiling
	keep    bool
	list    bool
	publish bool
	files   []string // result files to publish
}

func parseOptions(args []string, stderr io.Writer) (options, error) {
	set := flag.NewFlagSet("bench", flag.ContinueOnError)
	set.SetOutput(stderr)

	var o options
	var only string
	set.StringVar(&only, "only", "", "measure only these `figures`, by name, separated by commas; see -list")
	set.IntVar(&o.runs, "runs", 3, "`runs` of each figure")
	set.BoolVar(&o.quick, "quick", false, "one run, with an eighth of the bytes: to try, not to quote")
	set.StringVar(&o.against, "against", "", "measure each figure again with p2pd of this `commit`")
	set.StringVar(&o.dir, "dir", os.TempDir(), "`folder` for data, about 10 GiB, or 20 GiB for scale")
	set.StringVar(&o.json, "json", "", "write the results to this `file` as JSON lines")
	set.StringVar(&o.profile, "profile", "",
		"write CPU profiles of the nodes to this `folder`; they cost a few percent")
	set.BoolVar(&o.keep, "keep", false, "leave data and logs behind")
	set.BoolVar(&o.list, "list", false, "list the figures")
	set.BoolVar(&o.publish, "publish", false, "put the results of the files that are named into docs/performance.md")

	if err := set.Parse(args); err != nil {
		return o, err
	}
	if o.publish {
		o.files = set.Args()
		return o, nil
	}

	if set.NArg() > 0 {
		return o, fmt.Errorf("unknown argument %q", set.Arg(0))
	}
	if o.runs < 1 {
		return o, fmt.Errorf("-runs is %d, must be at least 1", o.runs)
	}

	if o.quick {
		o.runs = 1
	}
	return o, o.choose(only)
}

func (o *options) choose(only string) error {
	for name := range strings.SplitSeq(only, ",") {
		if name = strings.TrimSpace(name); name == "" {
			continue
		}
		if !slices.ContainsFunc(figures(), func(f figure) bool { return f.name == name }) {
			return fmt.Errorf("there is no figure %q; -list names them", name)
		}
		o.only = append(o.only, name)
	}
	return nil
}

func (o options) chosen() []figure {
	if len(o.only) == 0 {
		return slices.DeleteFunc(figures(), func(f figure) bool { return f.onlyByName })
	}
	return slices.DeleteFunc(figures(), func(f figure) bool { return !slices.Contains(o.only, f.name) })
}

func (o options) size(bytes int64) int64 {
	if o.quick {
		return bytes / quickDivisor
	}
	return bytes
}
