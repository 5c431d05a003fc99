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
	// maxSendfile is the maximum number of bytes per sendfile call. The limit keeps metrics current while a large blob
	// is sent.
	maxSendfile = 8 << 20
	// maxWrite is the maximum number of bytes written before the write deadline is extended.
	maxWrite = 256 << 10
)

// errOverrun is returned when a Blob writes more bytes than requested.
var errOverrun = errors.New("the blob data exceeds the requested length")

// blobWriter writes the body of a blob response. It delays the headers until the first write, and never writes more
// than the Content-Length. It applies separate stall timeouts to the blob's source and to the client.
type blobWriter struct {
	w         *response
	control   *http.ResponseController
	setHeader func() // sets the headers of a successful response
	status    int
	watchdog  *progress.Watchdog // cancels WriteRange if the source stalls

	stallTimeout  time.Duration
	clientTimeout time.Duration

	remaining  int64 // bytes left in the body
	part       int64 // bytes left in the current range or multipart separator
	started    bool
	clientGone bool // the client has disconnected or stopped reading
}

// start sends the status and headers if they have not been sent. n is the size of the caller's next write. The headers
// are flushed unless that write completes the body. Pass -1 to force a flush.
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

// Write sends p to the client, preceded by the status and headers if necessary. It returns errOverrun if p exceeds the
// range being written.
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

// ReadFrom copies src to the client. It uses sendfile if src is a file or an *io.LimitedReader that wraps a file. It
// never sends more than the range being written.
func (s *blobWriter) ReadFrom(src io.Reader) (int64, error) {
	limited, ok := src.(*io.LimitedReader)
	if !ok {
		limited = &io.LimitedReader{R: src, N: s.part}
	}
	if !isFile(limited.R) {
		return io.Copy(struct{ io.Writer }{s}, src) // Write applies both stall timeouts
	}
	if limited.N > s.part {
		return 0, errOverrun
	}

	s.watchdog.Pause()
	defer s.watchdog.Restart(s.stallTimeout)

	// Flush the headers first. Otherwise, net/http would buffer the start of the file along with them, and sendFile
	// could not tell exactly how many bytes were sent.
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

// sendFile sends the next n bytes of file with sendfile and returns the number of bytes sent. If the write deadline
// expires while the client is still reading, sendFile extends it and continues. At EOF, it returns a short count and a
// nil error.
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

// isFile reports whether r is an open file that can be used with sendfile. A type assertion to *os.File is not enough,
// because io.Copy passes files wrapped in an unexported type from package os.
func isFile(r io.Reader) bool {
	_, ok := r.(interface {
		syscall.Conn
		Stat() (fs.FileInfo, error)
	})
	return ok
}
