// Package tarfile lets a tar stream continue after the content of one file could not be read.
package tarfile

import "archive/tar"

// Pad completes the current file with n zero bytes. It returns the error of any earlier write to out, even if n is 0.
func Pad(out *tar.Writer, n int64) error {
	zeros := make([]byte, min(n, 64<<10))
	for n > 0 {
		written, err := out.Write(zeros[:min(n, int64(len(zeros)))])
		if err != nil {
			return err
		}
		n -= int64(written)
	}
	return out.Flush()
}
