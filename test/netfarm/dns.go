package netfarm

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"golang.org/x/net/dns/dnsmessage"
)

// A Resolver returns the addresses of a name, or false to leave the query unanswered.
type Resolver func(ctx context.Context, client netip.Addr, name string) ([]netip.Addr, bool)

// ServeDNS answers queries for IPv4 addresses on the host's port 53, one at a time, until stop is called.
func (h *Host) ServeDNS(ctx context.Context, resolve Resolver) (stop func(), err error) {
	conn, err := h.ListenPacket(ctx, h.addr.String()+":53")
	if err != nil {
		return nil, err
	}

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

			m.Response = true
			m.RecursionAvailable = true
			m.Additionals = nil
			q := m.Questions[0]
			from := netip.MustParseAddrPort(client.String()).Addr()
			addresses, ok := resolve(ctx, from, strings.TrimSuffix(q.Name.String(), "."))
			if !ok {
				continue
			}

			for _, address := range addresses {
				if q.Type == dnsmessage.TypeA {
					header := dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class}
					m.Answers = append(m.Answers,
						dnsmessage.Resource{Header: header, Body: &dnsmessage.AResource{A: address.As4()}})
				}
			}

			if answer, err := m.Pack(); err == nil {
				_, _ = conn.WriteTo(answer, client)
			}
		}
	})

	return func() {
		_ = conn.Close()
		serving.Wait()
	}, nil
}

// UseDNS makes the programs that the host starts from now on send their DNS queries to server.
func (h *Host) UseDNS(server *Host) error {
	h.resolvConf = filepath.Join(h.dir, "resolv.conf")
	return os.WriteFile(h.resolvConf, fmt.Appendf(nil, "nameserver %s\n", server.addr), 0o644)
}
