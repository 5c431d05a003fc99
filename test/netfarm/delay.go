package netfarm

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"sync"
	"time"
)

const (
	delayDevice = "delay0"
	// delayQueue is the number of packets that a delayed link can hold. It is large enough to avoid packet loss.
	delayQueue     = 16384
	maxPacketBytes = 1500
)

// Delay simulates a distant host. Packets sent by the host's servers are delayed by roundTrip and throttled to
// bitsPerSecond, which must be positive. Call Delay at most once per host. Its effect lasts until Farm.Close.
//
// Not every kernel includes netem, so this process relays the packets itself through a tun device.
func (h *Host) Delay(ctx context.Context, roundTrip time.Duration, bitsPerSecond int64) error {
	var tun *os.File
	err := h.inside(func() (err error) {
		for key, value := range map[string]string{
			// Forward packets relayed through the tun device, even though they have a local source address.
			"ip_forward":             "1",
			"conf/all/accept_local":  "1",
			"conf/all/rp_filter":     "0",
			"conf/default/rp_filter": "0",
			"conf/eth0/rp_filter":    "0",
			// Do not let new connections reuse TCP metrics cached from earlier connections.
			"tcp_no_metrics_save": "1",
		} {
			if err := os.WriteFile("/proc/sys/net/ipv4/"+key, []byte(value), 0o644); err != nil {
				return err
			}
		}
		tun, err = openTun(delayDevice)
		return err
	})
	if err != nil {
		return fmt.Errorf("add network latency on %s: %w", h.name, err)
	}

	var relay sync.WaitGroup
	relay.Go(func() { delayPackets(tun, roundTrip, bitsPerSecond) })
	h.mu.Lock()
	h.onClose = append(h.onClose, func() error {
		defer relay.Wait()
		return tun.Close()
	})
	h.mu.Unlock()

	return h.IP(ctx,
		fmt.Sprintf("link set %s mtu %d txqueuelen %d up", delayDevice, maxPacketBytes, delayQueue),
		fmt.Sprintf("route add default dev %s table 9", delayDevice),
		fmt.Sprintf("rule add from %s iif lo table 9", h.addr))
}

// delayPackets reads packets from device and writes them back in order, simulating a link with the given delay and
// bandwidth. It returns when the device is closed and no packets remain.
func delayPackets(device io.ReadWriter, delay time.Duration, bitsPerSecond int64) {
	type packet struct {
		data []byte
		due  time.Time
	}
	queue := make(chan packet, delayQueue)

	go func() {
		defer close(queue)
		buffer := make([]byte, maxPacketBytes)
		var busyUntil time.Time
		for {
			n, err := device.Read(buffer)
			if err != nil {
				return
			}

			if now := time.Now(); now.After(busyUntil) {
				busyUntil = now
			}
			busyUntil = busyUntil.Add(time.Duration(8 * int64(n) * int64(time.Second) / bitsPerSecond))
			queue <- packet{bytes.Clone(buffer[:n]), busyUntil.Add(delay)}
		}
	}()

	for p := range queue {
		time.Sleep(time.Until(p.due))
		_, _ = device.Write(p.data) // A failed write is equivalent to packet loss.
	}
}

// RoundTrip measures the duration of a TCP handshake between two hosts.
func RoundTrip(ctx context.Context, from, to *Host) (time.Duration, error) {
	listener, err := to.Listen(ctx, "tcp", to.addr.String()+":0")
	if err != nil {
		return 0, fmt.Errorf("measure the round-trip time to %s: %w", to.name, err)
	}
	defer func() { _ = listener.Close() }()

	start := time.Now()
	conn, err := from.Dial(ctx, "tcp", listener.Addr().String())
	if err != nil {
		return 0, fmt.Errorf("measure the round-trip time to %s: %w", to.name, err)
	}
	return time.Since(start), conn.Close()
}
