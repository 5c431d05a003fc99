package registryapi

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"net/http"
	"os"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/support/progress"
)

const (
	// maxSendfile limits the bytes of one sendfile call, so that metrics are updated while a large blob is sent.
	maxSendfile = 8 << 20
	// maxWrite limits the bytes that are written under one write deadline.
	maxWrite = 256 << 10
)

// errOverrun is returned when a Blob writes more bytes than requested.
var errOverrun = errors.New("the blob data exceeds the requested length")

// blobWriter writes the body of a blob response. It sends the headers with the first byte, applies separate stall
// timeouts to the source and the client, and never sends more bytes than announced.
type blobWriter struct {
	w         *response
	control   *http.ResponseController
	setHeader func()             // sets the headers of a successful response
	status    int                // status code on success
	watchdog  *progress.Watchdog // cancels WriteRange if the source stalls

	stallTimeout  time.Duration
	clientTimeout time.Duration

	remaining  int64 // bytes left in the body
	part       int64 // bytes left in the current part
	started    bool
	clientGone bool // the client has disconnected or stopped reading
}

// start sends the status and headers on its first call. n is the size of the caller's next write. Unless that write
// completes the body, start flushes the headers so that the client receives them immediately.
func (s *blobWriter) start(n int64) error {
	if s.started {
		return nil
	}
	s.started = true
	s.setHeader()
	s.extendDeadline()
	s.w.WriteHeader(s.status)
	if n == s.remaining {
		return nil
	}
	return ignoreUnsupported(s.control.Flush())
}

// extendDeadline gives the client another clientTimeout to read a byte.
func (s *blobWriter) extendDeadline() {
	_ = s.control.SetWriteDeadline(time.Now().Add(s.clientTimeout)) // fails only with a test's ResponseRecorder
}

// ignoreUnsupported filters out http.ErrNotSupported, which occurs with a ResponseRecorder in tests.
func ignoreUnsupported(err error) error {
	if errors.Is(err, http.ErrNotSupported) {
		return nil
	}
	return err
}

// writeSelection writes the selected parts of b as the response body, with multipart boundaries
// between them.
func (s *blobWriter) writeSelection(ctx context.Context, b mirror.Blob, selected selection) error {
	for i, p := range selected.parts {
		if err := s.writeText(selected.separator(i)); err != nil {
			return err
		}
		s.part = p.N
		if err := b.WriteRange(ctx, s, p.Off, p.N); err != nil {
			return err
		}
		if s.part > 0 {
			return io.ErrUnexpectedEOF
		}
	}
	return s.writeText(selected.separator(len(selected.parts)))
}

// writeText writes text that is not part of the blob, such as a multipart boundary.
func (s *blobWriter) writeText(text string) error {
	if text == "" {
		return nil
	}
	s.part = int64(len(text))
	_, err := io.WriteString(s, text)
	return err
}

// Write sends p to the client, after the status and headers if these were not sent yet. It never
// writes beyond the current part.
func (s *blobWriter) Write(p []byte) (int, error) {
	if int64(len(p)) > s.part {
		return 0, errOverrun
	}
	s.watchdog.Pause()
	defer s.watchdog.Restart(s.stallTimeout)
	if err := s.start(int64(len(p))); err != nil {
		s.clientGone = true
		return 0, err
	}
	written := 0
	for written < len(p) {
		s.extendDeadline()
		n, err := s.w.Write(p[written:min(len(p), written+maxWrite)])
		written += n
		s.count(int64(n))
		if err != nil {
			s.clientGone = true
			return written, err
		}
	}
	return written, nil
}

func (s *blobWriter) count(n int64) {
	s.remaining -= n
	s.part -= n
}

// ReadFrom sends the bytes of src to the client, with sendfile if src is a file or an
// *io.LimitedReader of one. A plain file is sent only up to the end of the part.
func (s *blobWriter) ReadFrom(src io.Reader) (int64, error) {
	limited, ok := src.(*io.LimitedReader)
	if !ok {
		limited = &io.LimitedReader{R: src, N: s.part}
	}
	if !isFile(limited.R) {
		return io.Copy(struct{ io.Writer }{s}, src) // Write times the source and the client separately
	}
	if limited.N > s.part {
		return 0, errOverrun
	}
	s.watchdog.Pause()
	defer s.watchdog.Restart(s.stallTimeout)
	// Flush the headers first, because sendFile needs an exact count of the file bytes sent.
	if err := s.start(-1); err != nil {
		s.clientGone = true
		return 0, err
	}
	var sent int64
	for limited.N > 0 {
		want := min(limited.N, maxSendfile)
		n, err := s.sendFile(limited.R, want)
		sent += n
		limited.N -= n
		s.count(n)
		if err != nil || n < want {
			return sent, err // a short write without an error means EOF
		}
	}
	return sent, nil
}

// sendFile sends the next n bytes of file with sendfile, and returns the number of bytes sent. It
// extends an expired write deadline as long as the client reads. At the end of file it returns
// fewer than n bytes and no error.
func (s *blobWriter) sendFile(file io.Reader, n int64) (sent int64, err error) {
	part := &io.LimitedReader{R: file, N: n}
	for {
		s.extendDeadline()
		k, err := s.w.ReadFrom(part)
		sent += k
		s.clientGone = isConnectionError(err)
		if k == 0 || !errors.Is(err, os.ErrDeadlineExceeded) || n-part.N != sent {
			return sent, err
		}
		s.clientGone = false
		if part.N == 0 {
			return sent, nil
		}
	}
}

// isConnectionError reports whether err comes from the client's connection and not from the file.
func isConnectionError(err error) bool {
	return errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET)
}

// isFile reports whether r is an open file, which sendfile can send. A type assertion to *os.File would not work,
// because io.Copy wraps files in another type of package os.
func isFile(r io.Reader) bool {
	_, ok := r.(interface {
		syscall.Conn
		Stat() (fs.FileInfo, error)
	})
	return ok
}
