package sstable

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/golang/snappy"
)

func recognizableTable(t testing.TB, o WriterOptions) []byte {
	var file bytes.Buffer
	w := NewWriter(&file, o)
	for i := range 2000 {
		if err := w.Add(MakeKey(fmt.Appendf(nil, "key%06d", i), 7, KindPut), make([]byte, 50)); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := w.Finish(); err != nil {
		t.Fatal(err)
	}
	return file.Bytes()
}

func TestRecognize(t *testing.T) {
	expect := func(name string, file []byte, want bool) {
		t.Helper()
		if got, err := Recognize(bytes.NewReader(file), int64(len(file))); got != want || err != nil {
			t.Errorf("%s: %v, %v", name, got, err)
		}
	}

	for name, o := range map[string]WriterOptions{
		"raw": {}, "snappy": {Compress: true}, "zstd": {Compress: true, Zstd: true},
	} {
		file := recognizableTable(t, o)
		expect(name, file, true)
		expect(name+", unfinished", file[:len(file)/2], true)
		expect(name+", only its end", file[len(file)/2:], true)
	}

	text := []byte(strings.Repeat("the only copy\n", 1000))
	expect("text", text, false)
	expect("another engine's Snappy block",
		append(snappy.Encode(nil, bytes.Repeat([]byte("abc"), 999)), blockSnappy, 1, 2, 3, 4, 5, 6, 7), false)
	noise := rand.NewChaCha8([32]byte{})
	for size := range 2000 {
		file := make([]byte, size)
		_, _ = noise.Read(file)
		expect("noise", file, false)
	}
}

func TestRecognizeTableThatEndsInItsFirstBlock(t *testing.T) {
	for _, o := range []WriterOptions{{}, {Compress: true}, {Compress: true, Zstd: true}} {
		for _, size := range []int{100 << 10, 4 << 20} {
			value := make([]byte, size)
			_, _ = rand.NewChaCha8([32]byte{}).Read(value[size/2:]) // half of it compresses

			var file bytes.Buffer
			w := NewWriter(&file, o)
			if err := w.Add(MakeKey([]byte("key"), 7, KindPut), value); err != nil {
				t.Fatal(err)
			}
			if _, err := w.Finish(); err != nil {
				t.Fatal(err)
			}
			for _, cut := range []int{4096, size / 3} {
				got, err := Recognize(bytes.NewReader(file.Bytes()[:cut]), int64(cut))
				if !got || err != nil {
					t.Errorf("%+v, %d bytes of %d: %v, %v", o, cut, size, got, err)
				}
			}
		}
	}
}

func FuzzRecognize(f *testing.F) {
	for _, o := range []WriterOptions{{}, {Compress: true}, {Compress: true, Zstd: true}} {
		file := recognizableTable(f, o)
		f.Add(file[:min(len(file)/2, 8<<10)])
	}
	f.Fuzz(func(t *testing.T, file []byte) {
		if _, err := Recognize(bytes.NewReader(file), int64(len(file))); err != nil {
			t.Error(err)
		}
	})
}
