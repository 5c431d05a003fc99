//go:build system

package kube_test

import (
	"context"
	"strings"
	"sync"
	"testing"

	"golang.org/x/net/dns/dnsmessage"
)

// serveDNS stands in for the cluster's DNS server. It resolves the Services in the chart's namespace to their endpoints.
func (c *cluster) serveDNS(t *testing.T) {
	t.Helper()
	conn, err := c.control.ListenPacket(t.Context(), c.control.Addr().String()+":53")
	must(t, err)
	var serving sync.WaitGroup
	serving.Go(func() {
		packet := make([]byte, 1500)
		for {
			n, client, err := conn.ReadFrom(packet)
			if err != nil {
				return
			}
			var m dnsmessage.Message
			if m.Unpack(packet[:n]) != nil || len(m.Questions) != 1 {
				continue
			}
			m.Response, m.RecursionAvailable, m.Additionals = true, true, nil
			m.Answers = c.resolve(t.Context(), m.Questions[0])
			if answer, err := m.Pack(); err == nil {
				_, _ = conn.WriteTo(answer, client)
			}
		}
	})
	t.Cleanup(func() {
		_ = conn.Close()
		serving.Wait()
	})
}

func (c *cluster) resolve(ctx context.Context, q dnsmessage.Question) (answers []dnsmessage.Resource) {
	service, ok := strings.CutSuffix(q.Name.String(), "."+namespace+".svc.cluster.local.")
	if !ok || q.Type != dnsmessage.TypeA {
		return nil
	}
	addresses, _ := c.endpoints(ctx, service) // clients ask again
	for _, address := range addresses {
		answers = append(answers, dnsmessage.Resource{
			Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class}, Body: &dnsmessage.AResource{A: address.As4()},
		})
	}
	return answers
}
