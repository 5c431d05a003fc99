package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"io/fs"
	"os"
	"strings"
	"time"
)

// A file is an archive entry. Directory names end with a slash.
type file struct {
	name  string
	mode  int64
	owner int // UID and GID
	data  []byte
}

// readTree returns the files under dir in lexical order, with prefix prepended to each path. It gives them all the same
// mode, because the modes on disk depend on the umask.
func readTree(dir, prefix string, mode int64) (files []file, err error) {
	root := os.DirFS(dir)
	err = fs.WalkDir(root, ".", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		data, err := fs.ReadFile(root, path)
		files = append(files, file{name: prefix + path, mode: mode, data: data})
		return err
	})
	return files, err
}

// archive returns a reproducible tar archive of files, with all modification times set to date.
func archive(files []file, date time.Time) []byte {
	var out bytes.Buffer
	w := tar.NewWriter(&out)
	for _, f := range files {
		header := &tar.Header{
			Typeflag: tar.TypeReg,
			Name:     f.name,
			Mode:     f.mode,
			Uid:      f.owner,
			Gid:      f.owner,
			Size:     int64(len(f.data)),
			ModTime:  date,
		}
		if strings.HasSuffix(f.name, "/") {
			header.Typeflag = tar.TypeDir
		}

		must(w.WriteHeader(header))
		_, err := w.Write(f.data)
		must(err)
	}

	must(w.Close())
	return out.Bytes()
}

func compress(data []byte) []byte {
	var out bytes.Buffer
	w := gzip.NewWriter(&out)
	_, err := w.Write(data)
	must(err)
	must(w.Close())
	return out.Bytes()
}

// must panics if err is non-nil. It is for in-memory writes, which fail only because of a bug.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
