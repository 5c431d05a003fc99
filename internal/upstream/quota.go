package upstream

import (
	"net/http"
	"time"
)

// RateLimit is a pull quota that the upstream has reported. Values are in pulls, or -1 if unknown.
type RateLimit struct{ Limit, Remaining int64 }

// quotaLifetime is how long a reported quota is shown. It is the period of Docker Hub's limit.
const quotaLifetime = 6 * time.Hour

// A reportedQuota is the last quota that the upstream reported for one identity.
type reportedQuota struct {
	RateLimit
	at time.Time
}

// recordQuota records the quota in the response to r for the identity that sent r.
//
// A farm with credentials still resolves tags and runs checks anonymously. These requests consume no pulls, so the
// anonymous quota matters only once a download has fallen back to it.
func (c *Client) recordQuota(r request, resp *http.Response) {
	quota := RateLimit{
		Limit:     parseRateLimit(resp.Header.Get("Ratelimit-Limit")),
		Remaining: parseRateLimit(resp.Header.Get("Ratelimit-Remaining")),
	}
	if quota.Remaining < 0 {
		return
	}

	isDownload := r.method == http.MethodGet && r.repository != "" && resp.StatusCode == http.StatusOK
	if isDownload || r.authorizer == c.As(Farm()).authorizer(r.repository) {
		r.authorizer.quota.Store(&reportedQuota{quota, time.Now()})
	}
}

// lowestQuota returns the unexpired quota with the fewest pulls left. It ignores the quotas of clients' own accounts.
func (c *Client) lowestQuota() RateLimit {
	all := c.authorizers.Load()
	quotas := []*reportedQuota{all.anonymous.quota.Load()}
	for _, rule := range all.rules {
		quotas = append(quotas, rule.authorizer.quota.Load())
	}

	lowest := RateLimit{-1, -1}
	for _, q := range quotas {
		if q == nil || time.Since(q.at) >= quotaLifetime {
			continue
		}
		if lowest.Remaining < 0 || q.Remaining < lowest.Remaining {
			lowest = q.RateLimit
		}
	}
	return lowest
}
