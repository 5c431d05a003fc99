package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"github.com/distribution/reference"
	"github.com/dustin/go-humanize"

	"github.com/pullonce/pullonce/internal/oci"
)

type options struct {
	p2pd     string  // binary path
	nodes    int     // number of hosts
	rate     int64   // mock registry bandwidth in bytes per second; 0 means unlimited
	layers   []int64 // layer sizes of the generated image, in bytes
	hub      bool    // pull from a real registry
	push     bool    // run the push demo
	fast     bool    // run the fast start demo
	explore  bool    // keep the farm running until interrupted
	image    image
	upstream string // the image's registry, such as docker.io; empty for the push demo
	jsonFile string // optional path for the JSON report
	anyPorts bool   // use free ports instead of the default ones
	oneIP    bool   // all nodes use 127.0.0.1
	keep     bool   // keep the temporary directory
}

// An image identifies an image by the name that a client requests from a node.
type image struct {
	repository string // such as library/python, ghcr.io/org/app or farm.internal/team/app
	reference  string // tag or digest
}

func (i image) String() string {
	if strings.Contains(i.reference, ":") {
		return i.repository + "@" + i.reference
	}
	return i.repository + ":" + i.reference
}

const (
	mockImage   = "library/demo:1"
	hubImage    = "library/python:3"
	pushedImage = "farm.internal/team/app:1"
	// maxNodes limits the farm to what one machine can run.
	maxNodes = 64
	// minNodes is the number of nodes required for the catalog to retain a quorum when one node fails.
	minNodes = 3
	// mockLayers splits 100 MiB into one large layer and several small layers, as in a typical image.
	mockLayers = "78MiB,12MiB,6MiB,3MiB,1MiB"
)

// parseOptions parses the command line. With -h it prints the flags to stderr and returns flag.ErrHelp.
func parseOptions(args []string, stderr io.Writer) (options, error) {
	var o options
	var nodes, rate, layers, name string
	set := flag.NewFlagSet("demo", flag.ContinueOnError)
	set.SetOutput(io.Discard) // suppress the usage text on errors

	set.StringVar(&o.p2pd, "p2pd", "bin/p2pd", "`path` to the p2pd binary")
	set.StringVar(&nodes, "nodes", "5", "`number` of hosts")
	set.StringVar(&rate, "rate", "25MB",
		"mock registry bandwidth in `bytes` per second, such as 100MB (0 for no limit)")
	set.StringVar(&layers, "layers", mockLayers, "comma-separated layer `sizes` for the generated image")
	set.BoolVar(&o.hub, "hub", false, "pull from the real Docker Hub, or from the registry in -image")
	set.BoolVar(&o.push, "push", false, "push an image to the farm, then kill the node that received it")
	set.BoolVar(&o.fast, "fast", false,
		"compare docker run with and without fast start (requires root, and p2pengine in p2pd's directory)")
	set.BoolVar(&o.explore, "explore", false,
		"print commands to try, and keep the farm running until Ctrl-C (requires p2pctl in p2pd's directory)")
	set.StringVar(&name, "image", "",
		"`name` of the image to pull with -hub, from any built-in registry (default "+hubImage+")")
	set.StringVar(&o.jsonFile, "json", "", "write the report to this `file` as JSON")
	set.BoolVar(&o.anyPorts, "any-ports", false, "use any free ports instead of 5000, 5080, 5946 and 5947")
	set.BoolVar(&o.oneIP, "one-address", runtime.GOOS != "linux",
		"run all nodes on 127.0.0.1 with different ports (required on macOS)")
	set.BoolVar(&o.keep, "keep", false, "keep the temporary directory with the nodes' data and logs")

	if err := set.Parse(args); err != nil {
		if errors.Is(err, flag.ErrHelp) {
			set.SetOutput(stderr)
			set.Usage()
		}
		return o, err
	}
	if set.NArg() > 0 {
		return o, fmt.Errorf("unexpected argument %q", set.Arg(0))
	}

	otherDemo := o.hub || o.push || o.jsonFile != ""
	if o.fast && otherDemo {
		return o, errors.New("-fast (FAST=1) cannot be combined with -hub, -push or -json")
	}
	wantsReport := o.push || o.fast || o.jsonFile != ""
	if o.explore && wantsReport {
		return o, errors.New("-explore (make farm) cannot be combined with -push, -fast or -json")
	}

	return o, errors.Join(o.setNodes(nodes), o.setRate(rate), o.setLayers(layers), o.setImage(name))
}

func (o *options) setNodes(text string) error {
	n, err := strconv.Atoi(text)
	if err != nil || n < 1 || n > maxNodes {
		return fmt.Errorf("invalid node count %q: expected a number from 1 to %d", text, maxNodes)
	}

	losesNode := o.push || o.explore
	if losesNode && n < minNodes {
		return fmt.Errorf("invalid node count %d: this demo needs at least %d nodes to survive a node failure",
			n, minNodes)
	}

	o.nodes = n
	return nil
}

// totalNodes returns the number of nodes that the demo starts, including the replacement node that -push adds.
func (o options) totalNodes() int {
	if o.push {
		return o.nodes + 1
	}
	return o.nodes
}

// minRate is the minimum link rate in bytes per second. The default image takes about 105 seconds at this rate.
const minRate = 1e6

func (o *options) setRate(text string) error {
	n, err := humanize.ParseBytes(strings.TrimSuffix(text, "/s"))
	if err != nil || n > 1<<50 {
		return fmt.Errorf("invalid rate %q: expected bytes per second, such as 50MB or 6MiB, or 0 for no limit", text)
	}
	if n > 0 && n < minRate {
		hint := "the minimum is 1MB"
		number := strings.TrimRight(strings.TrimSuffix(text, "/s"), " Bb")
		if strings.Trim(number, "0123456789") == "" {
			hint = "did you mean " + number + "MB?"
		}
		return fmt.Errorf("rate %s is only %s/s; %s", text, size(int64(n)), hint)
	}

	o.rate = int64(n)
	if o.hub || o.push {
		o.rate = 0 // there is no mock registry to throttle
	}
	return nil
}

// minLayer is the minimum layer size in bytes. It leaves room for the tar header and trailer.
const minLayer = 4096

func (o *options) setLayers(text string) error {
	for part := range strings.SplitSeq(text, ",") {
		n, err := humanize.ParseBytes(strings.TrimSpace(part))
		if err != nil || n < minLayer || n > 1<<40 {
			return fmt.Errorf("invalid layer size %q: expected at least %d bytes, such as 48MiB", part, minLayer)
		}
		o.layers = append(o.layers, int64(n))
	}
	return nil
}

func (o *options) setImage(name string) error {
	switch {
	case o.hub && o.push:
		return errors.New("-hub (HUB=1) cannot be combined with -push (PUSH=1)")
	case name != "" && !o.hub:
		return errors.New("-image requires -hub (HUB=1); without it, the demo generates its own image")
	case o.push:
		repository, tag, _ := strings.Cut(pushedImage, ":")
		o.image = image{repository, tag}
		return nil
	case !o.hub:
		name = mockImage
	case name == "":
		name = hubImage
	}

	named, err := reference.ParseNormalizedNamed(name)
	if err != nil {
		return fmt.Errorf("invalid image name %q: %w", name, err)
	}

	o.upstream = reference.Domain(named)
	if builtin := oci.BuiltinUpstreams(); !slices.Contains(builtin, o.upstream) {
		return fmt.Errorf("cannot use image %q: the demo supports only the built-in registries (%s)",
			name, strings.Join(builtin, ", "))
	}

	// A node selects the upstream by the first element of the repository name, and defaults to Docker Hub.
	o.image = image{repository: strings.TrimPrefix(named.Name(), oci.DockerHub+"/"), reference: "latest"}
	if tagged, ok := named.(reference.Tagged); ok {
		o.image.reference = tagged.Tag()
	}
	if digested, ok := named.(reference.Digested); ok {
		o.image.reference = digested.Digest().String()
	}
	return nil
}
