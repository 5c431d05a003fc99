package peers

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/test/certs"
)

// cpuTime returns the CPU time that this process has used.
func cpuTime(b *testing.B) time.Duration {
	var r syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &r); err != nil {
		b.Fatal(err)
	}
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

const (
	benchBytes = 256 << 20
	benchPiece = 1 << 20
)

// servePieces starts a gRPC server that serves pieces of f using pooled buffers.
func servePieces(b *testing.B, n *Network, f *os.File, l net.Listener) {
	var buffers sync.Pool
	handle := func(_ any, ctx context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
		q := &wrapperspb.Int32Value{}
		if err := decode(q); err != nil {
			return nil, err
		}

		buf, ok := buffers.Get().(*[]byte)
		if !ok {
			piece := make([]byte, benchPiece)
			buf = &piece
		}
		if _, err := f.ReadAt(*buf, int64(q.GetValue())*benchPiece); err != nil {
			return nil, err
		}

		return &bulk.Message{
			Head: &wrapperspb.Int32Value{},
			Data: mem.BufferSlice{mem.NewBuffer(buf, syncBufferPool{&buffers})},
		}, ctx.Err()
	}

	s := grpc.NewServer(n.ServerOptions()...)
	s.RegisterService(&grpc.ServiceDesc{
		ServiceName: "pullonce.transfer.Transfer",
		HandlerType: (*any)(nil),
		Methods:     []grpc.MethodDesc{{MethodName: "Piece", Handler: handle}},
	}, nil)

	served := make(chan error, 1)
	go func() { served <- s.Serve(Listener(l)) }()
	b.Cleanup(func() {
		s.Stop()
		<-served
	})
}

// syncBufferPool adapts a sync.Pool to gRPC's mem.BufferPool interface.
type syncBufferPool struct{ *sync.Pool }

func (p syncBufferPool) Get(n int) *[]byte { b := make([]byte, n); return &b }
func (p syncBufferPool) Put(b *[]byte)     { p.Pool.Put(b) }

func benchFile(b *testing.B) *os.File {
	path := filepath.Join(b.TempDir(), "blob")
	if err := os.WriteFile(path, make([]byte, benchBytes), 0o600); err != nil {
		b.Fatal(err)
	}
	f, err := os.Open(path)
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { _ = f.Close() })
	return f
}

// BenchmarkWire compares transferring a file as gRPC pieces with downloading it over HTTPS. The file is in the page
// cache, the data is neither verified nor stored, and both endpoints run in this process.
func BenchmarkWire(b *testing.B) {
	a := newCA(b)
	b.Run("grpc", func(b *testing.B) { benchGRPC(b, a) })
	b.Run("https", func(b *testing.B) { benchHTTPS(b, a) })
}

func benchGRPC(b *testing.B, a *certs.Authority) {
	f := benchFile(b)
	l := listenTCP(b)
	server, client := tlsNetwork(b, a, "server", nil), tlsNetwork(b, a, "client", nil)
	servePieces(b, server, f, l)
	c, err := client.Conn(l.Addr().String())
	if err != nil {
		b.Fatal(err)
	}

	get := func(from, to int) error {
		g, ctx := errgroup.WithContext(b.Context())
		g.SetLimit(8)
		for i := from; i < to; i++ {
			g.Go(func() error {
				m := &bulk.Message{Head: &wrapperspb.Int32Value{}}
				err := c.Invoke(ctx, "/pullonce.transfer.Transfer/Piece", wrapperspb.Int32(int32(i)), m)
				if err != nil {
					return err
				}
				defer m.Free()
				if m.Data.Len() != benchPiece {
					return fmt.Errorf("piece size = %d; want %d", m.Data.Len(), benchPiece)
				}
				return nil
			})
		}
		return g.Wait()
	}

	measureTransfer(b, get)
}

func measureTransfer(b *testing.B, get func(from, to int) error) {
	b.Helper()
	if err := get(0, 8); err != nil {
		b.Fatal(err)
	}

	b.SetBytes(benchBytes)
	before := cpuTime(b)
	for b.Loop() {
		if err := get(0, benchBytes/benchPiece); err != nil {
			b.Fatal(err)
		}
	}
	b.ReportMetric((cpuTime(b)-before).Seconds()*(1<<30)/benchBytes/float64(b.N), "CPU-s/GiB")
}

func benchHTTPS(b *testing.B, a *certs.Authority) {
	f := benchFile(b)
	s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		own, err := os.Open(f.Name())
		if err != nil {
			http.Error(w, err.Error(), http.StatusNotFound)
			return
		}
		defer func() { _ = own.Close() }()
		http.ServeContent(w, r, "", time.Time{}, own)
	}))

	cert, err := a.Certificate("server")
	if err != nil {
		b.Fatal(err)
	}
	s.TLS = &tls.Config{
		Certificates: []tls.Certificate{cert},
		MinVersion:   tls.VersionTLS13,
		NextProtos:   []string{"http/1.1"},
	}
	s.StartTLS()
	defer s.Close()

	c := &http.Client{
		Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: a.Roots(), MinVersion: tls.VersionTLS13}},
	}
	defer c.CloseIdleConnections()

	buf := make([]byte, 256<<10)
	measureTransfer(b, func(from, to int) error {
		q, err := http.NewRequestWithContext(b.Context(), http.MethodGet, s.URL, nil)
		if err != nil {
			return err
		}
		q.Header.Set("Range", fmt.Sprintf("bytes=%d-%d", from*benchPiece, to*benchPiece-1))
		r, err := c.Do(q)
		if err != nil {
			return err
		}
		defer func() { _ = r.Body.Close() }()

		n, err := io.CopyBuffer(struct{ io.Writer }{io.Discard}, r.Body, buf)
		if err == nil && n != int64(to-from)*benchPiece {
			err = io.ErrUnexpectedEOF
		}
		return err
	})
}
