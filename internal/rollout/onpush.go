package rollout

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// maxPushParts limits the number of manifests, configs and layers in an image that is warmed on push, across all
	// platforms. The limit bounds memory use on each host, since a user can push thousands of images.
	maxPushParts = 512
	// maxPushBytes limits the total manifest size of an image that is warmed on push, because a host reads the
	// manifests of all warm images when it restarts.
	maxPushBytes = 256 << 10

	pushWarmTTL        = 2 * time.Hour    // how long a pushed image stays warm
	pushWait           = 10 * time.Minute // maximum wait for hosts before calling the webhook
	failedWait         = 30 * time.Second // maximum wait if only failing hosts remain
	webhookTimeout     = 10 * time.Second // per attempt
	maxWebhookAttempts = 5
)

// A push is the body of a webhook request.
type push struct {
	Repository string     `json:"repository"`
	Tags       []string   `json:"tags"`
	Digest     oci.Digest `json:"digest"`
	User       string     `json:"user"`
	Time       time.Time  `json:"time"`
	Hosts      int        `json:"hosts"` // number of selected hosts
	Ready      int        `json:"ready"` // number of hosts that have the image

	repo oci.Repository
	rule PushRule
}

// Pushed notifies the Operator that the manifest d was pushed with the given tags. Run applies Config.OnPush to it
// asynchronously. Call Pushed on only one node per push.
func (o *Operator) Pushed(repo oci.Repository, d oci.Digest, tags []string, user string) {
	for _, rule := range o.cfg.OnPush {
		if len(tags) == 0 || !rule.Match.Match(repo.Path) {
			continue
		}

		select {
		case o.pushes <- push{
			Repository: repo.String(),
			Tags:       tags,
			Digest:     d,
			User:       user,
			Time:       time.Now().UTC(),
			repo:       repo,
			rule:       rule,
		}:
		default:
			o.log.Warn("skipped the hosted.on_push actions because too many pushes are waiting to be processed",
				slog.String("repository", repo.String()))
		}
	}
}

// Run applies push rules, refreshes keep rules and looks up unpinned tags until ctx is done. It logs errors and always
// returns nil.
func (o *Operator) Run(ctx context.Context) error {
	var limiter pushLimiter
	var handling sync.WaitGroup
	defer handling.Wait()

	handling.Go(func() { o.followKeepRules(ctx) })
	handling.Go(func() { o.followEndedPins(ctx) })

	for {
		select {
		case <-ctx.Done():
			return nil
		case p := <-o.pushes:
			handling.Go(func() {
				err := limiter.do(ctx, p.repo, func(ctx context.Context) error {
					err := o.warmPushed(ctx, &p)
					return errors.Join(err, o.callWebhook(ctx, p))
				})
				if err != nil && ctx.Err() == nil {
					o.log.Warn("hosted.on_push failed",
						slog.String("repository", p.Repository), slog.Any("error", err))
				}
			})
		}
	}
}

// warmPushed warms a pushed image on the hosts that p.rule selects, if any. If the rule has a webhook, warmPushed waits
// up to pushWait for each host to become ready or fail. It sets p.Hosts and p.Ready.
func (o *Operator) warmPushed(ctx context.Context, p *push) error {
	if p.rule.Warm == "" {
		return nil
	}
	if err := o.checkPushLimits(ctx, p.repo, p.Digest); err != nil {
		return err
	}

	q := imageapi.Request{
		Images:     []string{p.Repository + "@" + p.Digest.String()},
		Hosts:      p.rule.Warm,
		TTLSeconds: pushWarmTTL.Seconds(),
		Extend:     true,
	}
	r, err := o.warm(ctx, q, nil)

	began, lastBusy := time.Now(), time.Now()
	for err == nil && p.rule.Webhook != "" && r.Ready() < len(r.Hosts) {
		if slices.ContainsFunc(r.Hosts, func(h imageapi.Host) bool { return !h.Ready && h.Error == "" }) {
			lastBusy = time.Now()
		}
		if time.Since(began) > pushWait || time.Since(lastBusy) > failedWait || sleep.For(ctx, time.Second) != nil {
			break
		}
		r, err = o.Progress(ctx, q)
	}

	p.Hosts = len(r.Hosts)
	p.Ready = r.Ready()
	return err
}

// checkPushLimits returns oci.ErrTooLarge if the image d exceeds maxPushParts or maxPushBytes. This limits the work
// that a push can cause on every host.
func (o *Operator) checkPushLimits(ctx context.Context, repo oci.Repository, d oci.Digest) error {
	parts, size := 1, 0
	for queue := []oci.Digest{d}; len(queue) > 0; queue = queue[1:] {
		mediaType, raw, err := o.deps.Images.Manifest(ctx, repo, queue[0])
		if err != nil {
			return err
		}
		if size += len(raw); size > maxPushBytes {
			return fmt.Errorf("%w: the image's manifests exceed %d bytes", oci.ErrTooLarge, maxPushBytes)
		}

		m, err := oci.ParseManifest(mediaType, raw)
		if err != nil {
			return err
		}
		if parts += len(m.Manifests) + len(m.Layers) + 1; parts > maxPushParts {
			return fmt.Errorf("%w: the image has more than %d manifests and layers in total",
				oci.ErrTooLarge, maxPushParts)
		}

		for _, child := range m.Manifests {
			queue = append(queue, child.Digest)
		}
	}

	return nil
}

// callWebhook posts p to its rule's webhook, if any. It makes up to maxWebhookAttempts attempts. The returned error
// omits the URL, which may contain a secret.
func (o *Operator) callWebhook(ctx context.Context, p push) error {
	if p.rule.Webhook == "" {
		return nil
	}

	body, err := json.Marshal(p)
	if err != nil {
		return err
	}

	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, webhookTimeout) // the client's timeout does not cancel a dial
		defer cancel()
		return o.cfg.Network.Dial(ctx, network, address, nil)
	}
	defer transport.CloseIdleConnections()

	client := &http.Client{
		Transport:     transport,
		Timeout:       webhookTimeout,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}

	_, err = backoff.Retry(ctx, func() (int, error) {
		q, err := http.NewRequestWithContext(ctx, http.MethodPost, p.rule.Webhook, bytes.NewReader(body))
		if err != nil {
			return 0, err
		}
		q.Close = true
		q.Header.Set("Content-Type", "application/json")

		r, err := client.Do(q)
		if err != nil {
			return 0, err
		}
		_ = r.Body.Close()
		if r.StatusCode/100 != 2 {
			err = fmt.Errorf("the webhook returned status %d", r.StatusCode)
		}
		return r.StatusCode, err
	}, backoff.WithMaxTries(maxWebhookAttempts))

	if failed, ok := errors.AsType[*url.Error](err); ok {
		return fmt.Errorf("call the webhook: %w", failed.Err)
	}
	return err
}
