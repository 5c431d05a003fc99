package registryapi

import (
	"io"
	"net/http"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// response is an http.ResponseWriter that records what was sent. It implements io.ReaderFrom, so that sendfile works.
type response struct {
	http.ResponseWriter
	start time.Time
	pull  recording
	meter progress.Meter // tracks the work that the client is waiting for

	clientTimeout time.Duration

	anyChallenge   bool   // send Basic as well as Bearer challenges
	noChallenge    bool   // suppress all challenges
	tokenRealm     string // replaces the realm of a Bearer challenge; see TokenRelay
	kind           wire.Kind
	status         int // 0 until the header is written
	firstByteAfter time.Duration
	bytes          int64
	bytesCounter   prometheus.Counter // updated as bytes are sent
	aborted        bool               // the response was truncated
	clientGone     bool               // the client disconnected before the end
}

// WriteHeader sends the status code, and records the code and the time to first byte.
func (w *response) WriteHeader(status int) {
	if w.status == 0 {
		w.status = status
		w.firstByteAfter = time.Since(w.start)
	}
	if status == http.StatusUnauthorized && w.tokenRealm != "" { // the challenge may come from another node
		replaceRealm(w.Header(), w.tokenRealm)
	}
	if w.firstByteAfter > time.Second { // restart the write deadline if this node was slow to respond
		_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now().Add(w.clientTimeout))
	}
	w.ResponseWriter.WriteHeader(status)
}

// Write sends p, first writing status 200 if no status has been sent.
func (w *response) Write(p []byte) (int, error) {
	if w.status == 0 {
		w.WriteHeader(http.StatusOK)
	}
	n, err := w.ResponseWriter.Write(p)
	w.count(int64(n))
	return n, err
}

// ReadFrom copies src to the underlying ResponseWriter, which may use sendfile.
func (w *response) ReadFrom(src io.Reader) (int64, error) {
	if w.status == 0 {
		w.WriteHeader(http.StatusOK)
	}
	n, err := io.Copy(w.ResponseWriter, src)
	w.count(n)
	return n, err
}

func (w *response) count(n int64) {
	w.bytes += n
	w.bytesCounter.Add(float64(n))
}

// Unwrap returns the server's ResponseWriter for http.ResponseController.
func (w *response) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// code returns the response's status for metrics, such as "200". It returns "client_closed" when the client
// disconnected early, and "aborted" when this node aborted the response.
func (w *response) code() string {
	noResponse := w.status == 0 && !w.clientGone
	switch {
	case w.aborted || noResponse:
		return "aborted"
	case w.clientGone:
		return "client_closed"
	case w.status == http.StatusOK:
		return "200" // avoids an allocation for most requests
	}
	return strconv.Itoa(w.status)
}

// metrics holds the Handler's Prometheus metrics. They are labelled only by request kind and status code, never by name
// or digest.
type metrics struct {
	requests  *prometheus.CounterVec
	bytes     *prometheus.CounterVec
	inFlight  prometheus.Gauge
	firstByte *prometheus.HistogramVec

	// Metrics with their labels already resolved, to speed up common responses.
	okRequests      [wire.KindCount]prometheus.Counter
	bytesByKind     [wire.KindCount]prometheus.Counter
	firstByteByKind [wire.KindCount]prometheus.Observer
}

func newMetrics(reg prometheus.Registerer) (*metrics, error) {
	m := &metrics{
		requests: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "p2pd_registry_requests_total",
			Help: "Completed client requests, by kind and status code. The code is 'aborted' if the response was " +
				"truncated, or 'client_closed' if the client disconnected.",
		}, []string{"kind", "code"}),
		bytes: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "p2pd_registry_bytes_total",
			Help: "Response body bytes sent to clients, by request kind.",
		}, []string{"kind"}),
		inFlight: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "p2pd_registry_in_flight_requests",
			Help: "Client requests in flight.",
		}),
		firstByte: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "p2pd_registry_first_byte_seconds",
			Help:    "Time from receiving the request headers to sending the response headers, by request kind.",
			Buckets: []float64{.0001, .0005, .001, .005, .01, .05, .1, .5, 1, 2.5, 5, 10},
		}, []string{"kind"}),
	}

	for k := range wire.KindCount {
		m.okRequests[k] = m.requests.WithLabelValues(k.String(), "200")
		m.bytesByKind[k] = m.bytes.WithLabelValues(k.String())
		m.firstByteByKind[k] = m.firstByte.WithLabelValues(k.String())
	}

	if reg == nil {
		return m, nil
	}
	for _, c := range []prometheus.Collector{m.requests, m.bytes, m.inFlight, m.firstByte} {
		if err := reg.Register(c); err != nil {
			return nil, err
		}
	}
	return m, nil
}

// observe counts a finished response by kind and status, and records the time until its first byte. It must be called
// once for each response.
func (m *metrics) observe(w *response) {
	code := w.code()
	if w.status == http.StatusOK && code == "200" {
		m.okRequests[w.kind].Inc()
	} else {
		m.requests.WithLabelValues(w.kind.String(), code).Inc()
	}
	if w.status != 0 {
		m.firstByteByKind[w.kind].Observe(w.firstByteAfter.Seconds())
	}
}
