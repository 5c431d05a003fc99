package index_test

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

// Whichever page of the index file is corrupt, the index must open and must not return corrupt values (P9, P18).
func TestOpenToleratesCorruptPage(t *testing.T) {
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

	// In a leaf page, the 16-byte header is followed by the first entry's flags, offset, key size and value size.
	const offsetHighByte, valueSizeHighByte = 23, 31
	for name, damage := range map[string]func(page []byte){
		"zeroed page":              func(page []byte) { clear(page) },
		"key offset out of bounds": func(page []byte) { page[offsetHighByte] ^= 0x40 },
		"value size out of bounds": func(page []byte) { page[valueSizeHighByte] ^= 0x40 },
	} {
		t.Run(name, func(t *testing.T) {
			visited := 0
			for at := 0; at < len(intact); at += os.Getpagesize() {
				damaged := bytes.Clone(intact)
				path := filepath.Join(t.TempDir(), "index.db")
				damage(damaged[at : at+os.Getpagesize()])
				if err := os.WriteFile(path, damaged, 0o600); err != nil {
					t.Fatal(err)
				}

				err := open(t, path).Each("bucket", func(key string, got []byte) {
					visited++
					if !bytes.Equal(got, value) {
						t.Errorf("corrupt page at offset %d: key %s = %q; want the original value", at, key, got)
					}
				})
				if err != nil {
					t.Errorf("corrupt page at offset %d: Each = %v; want nil", at, err)
				}
			}

			// Damage to an unused page loses no keys.
			if visited < keys {
				t.Errorf("Each visited %d keys in total; want at least %d", visited, keys)
			}
		})
	}
}
