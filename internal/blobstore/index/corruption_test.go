package index_test

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

// Each case damages one page, for each page of the file (P9, P18).
func TestAnIndexWithADamagedPageOpensAndWorks(t *testing.T) {
	const keys = 20
	value := bytes.Repeat([]byte("v"), 500)
	path := filepath.Join(t.TempDir(), "index.db")
	x := open(t, path)
	for k := range keys {
		x.Put("bucket", fmt.Sprint(k), value)
	}
	if err := x.Close(); err != nil {
		t.Fatal(err)
	}
	intact, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	// After a header of 16 bytes, a leaf page describes its first key: flags, offset, key size and value size.
	const offsetHighByte, valueSizeHighByte = 23, 31
	for name, damage := range map[string]func(page []byte){
		"Zeroed":              func(page []byte) { clear(page) },
		"KeyOutsideTheFile":   func(page []byte) { page[offsetHighByte] ^= 0x40 },
		"ValueOutsideTheFile": func(page []byte) { page[valueSizeHighByte] ^= 0x40 },
	} {
		t.Run(name, func(t *testing.T) {
			for at := 0; at < len(intact); at += os.Getpagesize() {
				damaged, path := bytes.Clone(intact), filepath.Join(t.TempDir(), "index.db")
				damage(damaged[at : at+os.Getpagesize()])
				if err := os.WriteFile(path, damaged, 0o600); err != nil {
					t.Fatal(err)
				}
				err := open(t, path).Each("bucket", func(key string, got []byte) {
					if !bytes.Equal(got, value) {
						t.Errorf("page at %d: key %s has %q; want its value", at, key, got)
					}
				})
				if err != nil {
					t.Errorf("page at %d: Each = %v; want nil", at, err)
				}
			}
		})
	}
}
