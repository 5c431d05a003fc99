package registrytest

import (
	"net"
	"sync"
)

// Pipes is a listener backed by net.Pipe, which lets a server run inside a synctest bubble.
type Pipes struct {
	Conns chan net.Conn
	once  sync.Once
	done  chan struct{}
}

func NewPipes() *Pipes { return &Pipes{Conns: make(chan net.Conn), done: make(chan struct{})} }

func (p *Pipes) Accept() (net.Conn, error) {
	select {
	case conn := <-p.Conns:
		return conn, nil
	case <-p.done:
		return nil, net.ErrClosed
	}
}

func (p *Pipes) Close() error {
	p.once.Do(func() { close(p.done) })
	return nil
}

func (p *Pipes) Addr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 5000} }

func (p *Pipes) Dial() net.Conn {
	client, server := net.Pipe()
	p.Conns <- server
	return client
}
