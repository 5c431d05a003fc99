package netfarm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"time"
)

// rampUp is how long Goodput lets the TCP window grow before measuring.
const rampUp = 500 * time.Millisecond

// Goodput measures the throughput of one TCP connection between two hosts over the given duration, in bytes per second.
// Other traffic on the links lowers the result.
func Goodput(ctx context.Context, from, to *Host, duration time.Duration) (float64, error) {
	rate, err := goodput(ctx, from, to, duration)
	if err != nil {
		return 0, fmt.Errorf("measure throughput from %s to %s: %w", from.name, to.name, err)
	}
	return rate, nil
}

func goodput(ctx context.Context, from, to *Host, duration time.Duration) (float64, error) {
	listener, err := from.Listen(ctx, "tcp", from.addr.String()+":0")
	if err != nil {
		return 0, err
	}

	sent := make(chan struct{})
	go func() {
		defer close(sent)
		sendZeros(listener)
	}()
	defer func() {
		_ = listener.Close()
		<-sent
	}()

	conn, err := to.Dial(ctx, "tcp", listener.Addr().String())
	if err != nil {
		return 0, err
	}
	defer func() { _ = conn.Close() }()
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	defer stop()

	if _, _, err := drain(conn, rampUp); err != nil {
		return 0, err
	}
	n, took, err := drain(conn, duration)
	return float64(n) / took.Seconds(), err
}

// sendZeros accepts one connection and writes to it until it is closed.
func sendZeros(listener net.Listener) {
	conn, err := listener.Accept()
	if err != nil {
		return
	}
	defer func() { _ = conn.Close() }()

	zeros := make([]byte, 1<<20)
	for err == nil {
		_, err = conn.Write(zeros)
	}
}

// drain discards data from conn for the given duration and returns the byte count and elapsed time.
func drain(conn net.Conn, duration time.Duration) (n int64, took time.Duration, err error) {
	start := time.Now()
	if err := conn.SetReadDeadline(start.Add(duration)); err != nil {
		return 0, 0, err
	}

	n, err = io.Copy(io.Discard, conn)
	if timeout, ok := errors.AsType[net.Error](err); ok && timeout.Timeout() {
		err = nil
	}
	return n, time.Since(start), err
}
