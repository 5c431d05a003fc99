package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"

	"github.com/pullonce/pullonce/test/p2psim/sim"
)

type options struct {
	cfg        sim.Config
	output     string
	runs       int
	cpuProfile string
	help       bool
}

// parse parses the command-line arguments, writing usage text and flag errors to stderr. For -help, it sets
// options.help and returns no error.
func parse(args []string, stderr io.Writer) (options, error) {
	o := options{cfg: sim.Default()}
	fs := flag.NewFlagSet("p2psim", flag.ContinueOnError)
	fs.SetOutput(stderr)

	c := &o.cfg
	fs.IntVar(&c.Hosts, "hosts", c.Hosts, "number of hosts that pull, including the owner")
	bytesVar(fs, &c.Size, "size", "size of the blob, such as 1GiB or 256MiB")
	bytesVar(fs, &c.Piece, "piece", "size of each blob piece")
	rateVar(fs, &c.HostRate, "host-rate", "upload and download rate of each host, such as 10gbit or 200mbit")
	rateVar(fs, &c.UpstreamRate, "upstream-rate", "bandwidth of the upstream registry")
	fs.DurationVar(&c.RTT, "rtt", c.RTT, "round-trip time between hosts and to the upstream")
	fs.DurationVar(&c.MessageCost, "message-cost", c.MessageCost, "CPU time needed to process a received message")
	fs.IntVar(&c.Cores, "cores", c.Cores, "number of CPU cores per host that process messages")
	fs.Float64Var(&c.Loss, "loss", c.Loss, "fraction of messages that are lost and retransmitted")
	fs.DurationVar(&c.RTO, "rto", c.RTO, "retransmission timeout for a lost message")
	fs.IntVar(&c.Zones, "zones", c.Zones, "number of zones to distribute the hosts across")
	fs.DurationVar(&c.Rolling, "rolling", c.Rolling, "delay between consecutive host starts")
	fs.BoolVar(&c.Warm, "warm", c.Warm, "start with the blob already cached on the owner")
	fs.BoolVar(&c.InOrder, "in-order", c.InOrder, "simulate a client on each host that reads the blob sequentially")
	fs.DurationVar(&c.Takeover, "takeover", c.Takeover, "delay before a successor replaces a failed owner")
	fs.IntVar(&c.Outstanding, "outstanding", c.Outstanding, "maximum concurrent piece requests per host")
	fs.IntVar(&c.Slots, "slots", c.Slots, "concurrent uploads per host")
	fs.IntVar(&c.Neighbours, "neighbours", c.Neighbours, "number of neighbours assigned to each host")
	fs.Uint64Var(&c.Seed, "seed", c.Seed, "random seed; the same seed produces the same results")

	fs.IntVar(&o.runs, "runs", 1, "number of runs, with consecutive seeds")
	fs.StringVar(&o.output, "o", "table", "output format: table or json")
	fs.StringVar(&o.cpuProfile, "cpuprofile", "", "write a CPU profile to this file")
	for _, kind := range []sim.Kind{sim.Kill, sim.Cut, sim.Lie} {
		fs.Func(string(kind), faultHelp[kind], func(text string) error { return addFault(c, kind, text) })
	}

	if err := fs.Parse(args); errors.Is(err, flag.ErrHelp) {
		o.help = true
		return o, nil
	} else if err != nil {
		return o, err
	}

	if fs.NArg() > 0 {
		return o, fmt.Errorf("unknown argument %q", fs.Arg(0))
	}
	if o.output != "table" && o.output != "json" {
		return o, fmt.Errorf("invalid output format %q: must be table or json", o.output)
	}
	if o.runs < 1 {
		return o, fmt.Errorf("invalid number of runs %d: must be at least 1", o.runs)
	}
	return o, c.Validate()
}

var faultHelp = map[sim.Kind]string{
	sim.Kill: "kill the owner (owner@50%) or a random peer (peer@50%) when the owner has that percentage of the blob",
	sim.Cut:  "make a host unreachable without closing its connections, such as owner@50% or peer@50%",
	sim.Lie:  "make a host start sending corrupt pieces, such as peer@50%",
}

// addFault parses a flag value such as "owner@50%" or "peer@50%" and appends the fault to c.Faults. The percentage is
// how much of the blob the owner has when the fault occurs. It defaults to 0%.
func addFault(c *sim.Config, kind sim.Kind, text string) error {
	target, when, _ := strings.Cut(text, "@")
	if when == "" {
		when = "0%"
	}

	percent, err := strconv.ParseFloat(strings.TrimSuffix(when, "%"), 64)
	knownTarget := target == "owner" || target == "peer"
	if err != nil || !knownTarget {
		return errors.New("expected a target and a percentage, such as owner@50% or peer@50%")
	}

	c.Faults = append(c.Faults, sim.Fault{Kind: kind, Owner: target == "owner", At: percent / 100})
	return nil
}

// bytesVar defines a flag for a size such as 256MiB.
func bytesVar(fs *flag.FlagSet, v *int64, name, usage string) {
	fs.Func(name, fmt.Sprintf("%s (default %s)", usage, humanize.IBytes(uint64(*v))), func(text string) error {
		n, err := humanize.ParseBytes(text)
		*v = int64(n)
		return err
	})
}

var rateUnits = []struct {
	name  string
	bytes float64
}{{"gbit", 1e9 / 8}, {"mbit", 1e6 / 8}, {"kbit", 1e3 / 8}}

// rateVar defines a flag for a rate such as 10gbit. The rate is stored in *v as bytes per second.
func rateVar(fs *flag.FlagSet, v *float64, name, usage string) {
	fs.Func(name, fmt.Sprintf("%s (default %gmbit)", usage, *v*8/1e6), func(text string) error {
		for _, u := range rateUnits {
			if number, ok := strings.CutSuffix(strings.ToLower(text), u.name); ok {
				n, err := strconv.ParseFloat(number, 64)
				*v = n * u.bytes
				return err
			}
		}
		return errors.New("expected a number followed by gbit, mbit or kbit")
	})
}
