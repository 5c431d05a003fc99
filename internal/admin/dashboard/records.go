package dashboard

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// latestDeployment selects the newest deployment that the viewer may see.
	latestDeployment = "latest"
	// maxSwarms limits the images of a deployment whose progress is shown, because each one queries every member.
	maxSwarms = 4
	// maxEvents is the number of events on the Events page.
	maxEvents = 200
)

var (
	errLocked = errors.New("unlock this page to see who changed what")
	errAgent  = errors.New("this host is an agent: to see the events, open the dashboard on a server")
)

// recentEvents returns the farm's recent changes, which only an operator may see, and the time until they expire.
func (d *Dashboard) recentEvents(ctx context.Context, who viewer) (auditView, time.Duration, error) {
	if who != operatorViewer {
		return auditView{}, statusLifetime, errLocked
	}

	return d.audit.get(d.imageRevisions.current(), func() (auditView, time.Duration, error) {
		events, isStale, err := d.deps.Events(ctx, audit.Filter{Limit: maxEvents})
		if errors.Is(err, oci.ErrDenied) {
			err = errAgent
		}

		v := auditView{Events: []recordView{}, Stale: isStale}
		for _, e := range events {
			v.Events = append(v.Events, newRecordView(e))
		}
		return v, statusLifetime, err
	})
}

// recentDeployments returns the deployments that the viewer may see, with the progress of the one with the given ID. It
// also returns the time until that data expires.
func (d *Dashboard) recentDeployments(
	ctx context.Context, who viewer, id string,
) (deploymentsView, time.Duration, error) {
	all, lifetime, err := d.deployments.get(d.imageRevisions.current(), func() ([]audit.Event, time.Duration, error) {
		events, err := d.deps.Images.Deployments(ctx)
		return events, d.scaled(swarmLifetime), err
	})
	if err != nil {
		return deploymentsView{}, lifetime, err
	}
	if who == remoteViewer {
		return deploymentsView{Recent: []recordView{}, Hidden: len(all)}, lifetime, nil
	}

	l, _, err := d.images(ctx, operatorViewer)
	if err != nil && who != operatorViewer { // the blocks are unknown
		return deploymentsView{}, lifetime, err
	}

	checking, cancel := context.WithTimeout(ctx, collectTimeout)
	defer cancel()
	isHidden := func(image oci.Image) bool { return d.isHidden(checking, l.Blocks, image) }

	v := deploymentsView{Recent: []recordView{}}
	for _, e := range all {
		if who != operatorViewer {
			if e.Omitted > 0 || slices.ContainsFunc(e.Images, isHidden) {
				v.Hidden++
				continue
			}
			e = forLockedPage(e)
		}

		v.Recent = append(v.Recent, newRecordView(e))
		if v.Selected == nil && (id == e.ID || id == latestDeployment) {
			v.Selected = new(newRecordView(e))
			v.HiddenNewer = v.Hidden
		}
	}

	if v.Selected != nil {
		v.Swarms = d.swarmsOf(ctx, l, v.Selected.Event)
	}
	return v, lifetime, nil
}

// forLockedPage returns a deployment of public images without its actor. If the deployment failed before it reached
// the hosts, its reason is omitted too, because it may quote a block or the node's configuration.
func forLockedPage(e audit.Event) audit.Event {
	e.Actor = audit.Actor{}
	if e.Result == audit.Failed && e.Deployment.Counted == 0 {
		e.Reason = "unlock this page to see the reason"
	}
	return e
}

// swarmsOf returns the progress of a deployment's first images. It omits the images whose digest is unknown.
func (d *Dashboard) swarmsOf(ctx context.Context, l listView, deployment audit.Event) []swarmView {
	var swarms []swarmView
	for _, image := range deployment.Images {
		isSame := func(s swarmView) bool { return s.Image == image.ByDigest() }
		if !image.Digest.IsZero() && len(swarms) < maxSwarms && !slices.ContainsFunc(swarms, isSame) {
			swarms = append(swarms, swarmView{Image: image.ByDigest()})
		}
	}

	var group sync.WaitGroup
	for i, s := range swarms {
		group.Go(func() {
			if watched, _, err := d.watch(ctx, l.Images, s.Image, deployment); err != nil {
				swarms[i].Error = err.Error()
			} else {
				swarms[i] = watched
			}
		})
	}
	group.Wait()
	return swarms
}
