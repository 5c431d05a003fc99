package rollout

import (
	"context"
	"slices"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// addReadiness sets Ready and Uncounted for each of s.Hosts, which must be parallel to the watched outcomes.
//
// While the deployment's job is in the plan, the verdicts are those of Progress. Otherwise, a host is ready if it has
// the layers of one platform, as in Inspect. However, the layers do not show that an unsuccessful deployment has
// reached the engines or the requested platforms.
func (o *Operator) addReadiness(
	ctx context.Context, s imageapi.Swarm, e audit.Event, watched []outcome[*rolloutpb.WatchReply],
) {
	for i, h := range s.Hosts {
		s.Hosts[i].Ready = hasPlatform(s, h)
	}
	if e.ID == "" {
		return
	}

	w, isPlanned := o.plannedJob(s.Image, e.Hosts, e.Deployment.Platforms)
	if !isPlanned {
		var err error
		if w.Hosts, err = newSelector(e.Hosts, o.members(nil)); err != nil { // a listed host has left the farm
			w.Hosts = selector{Text: e.Hosts}
		}
	}

	isHistory := !isPlanned && slices.Contains([]string{audit.Succeeded, audit.Degraded, audit.Started}, e.Result)
	engine := e.Deployment.Engine && !isHistory
	layersSuffice := isHistory || (!engine && len(e.Deployment.Platforms) == 0)
	var responding []member.Member
	var outcomes []outcome[*rolloutpb.HostReply]
	for i, r := range watched {
		switch {
		case !w.Hosts.selects(r.member):
		case r.err != nil: // do not wait for this host a second time
			outcomes = append(outcomes, outcome[*rolloutpb.HostReply]{member: r.member, err: r.err})
		case isPlanned:
			responding = append(responding, r.member)
		default:
			reply := &rolloutpb.HostReply{Ready: layersSuffice && s.Hosts[i].Ready, Engine: r.reply.GetEngine()}
			outcomes = append(outcomes, outcome[*rolloutpb.HostReply]{member: r.member, reply: reply})
		}
	}

	q := hostRequest([]oci.Image{s.Image}, w.Platforms, engine)
	outcomes = append(outcomes, invokeAll(ctx, o.client, responding, callProgress, q)...)
	counted, _ := countedHosts(w.Hosts, outcomes, engine)

	isReady := map[string]bool{}
	for _, h := range counted {
		isReady[h.ID] = h.Ready
	}
	for i, h := range s.Hosts {
		if ready, isCounted := isReady[h.ID]; isCounted {
			s.Hosts[i].Ready = ready
		} else {
			s.Hosts[i].Uncounted = true
		}
	}
}

// hasPlatform reports whether h has all layers of at least one of the platforms in s.
func hasPlatform(s imageapi.Swarm, h imageapi.SwarmHost) bool {
	isMissing := func(layer int) bool { return h.Layers[layer].Bytes < s.Layers[layer].Size }
	isComplete := func(platform []int) bool { return !slices.ContainsFunc(platform, isMissing) }
	return len(h.Layers) > 0 && slices.ContainsFunc(s.Platforms, isComplete)
}
