// A minimal mirror in Go, for the comparison in `make bench NAME=data`. It serves blob files with http.ServeContent, or works as a
// reverse proxy with buffers of 32 KiB. It has no log, no metrics, no access control and no peers, so it is as fast as such a
// mirror can be.
//
//	gomirror -listen 127.0.0.1:5001 -files LAYOUT
//	gomirror -listen 127.0.0.1:5001 -upstream http://127.0.0.1:5000
package main

import (
	"flag"
	"io"
	"log"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"sync"
	"time"
)

const bufferBytes = 32 * 1024

var byDigest = regexp.MustCompile(`^/v2/.+/(?:blobs|manifests)/sha256:([0-9a-f]{64})$`)

func main() {
	listen := flag.String("listen", "127.0.0.1:5001", "address to listen on")
	files := flag.String("files", "", "an OCI image layout whose blobs are served")
	upstream := flag.String("upstream", "", "the server to which requests are passed on")
	flag.Parse()
	handler := serve(*files)
	if *upstream != "" {
		handler = relay(*upstream)
	}
	log.Fatal(http.ListenAndServe(*listen, handler))
}

func serve(layout string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		match := byDigest.FindStringSubmatch(r.URL.Path)
		if match == nil {
			http.NotFound(w, r)
			return
		}
		file, err := os.Open(filepath.Join(layout, "blobs", "sha256", match[1]))
		if err != nil {
			http.NotFound(w, r)
			return
		}
		defer file.Close()
		header := w.Header()
		header.Set("Docker-Content-Digest", "sha256:"+match[1])
		header.Set("ETag", `"sha256:`+match[1]+`"`)
		header.Set("Content-Type", "application/octet-stream")
		http.ServeContent(w, r, "", time.Time{}, file)
	})
}

func relay(upstream string) http.Handler {
	client := &http.Client{Transport: &http.Transport{
		MaxIdleConnsPerHost: 64,
		DisableCompression:  true,
	}}
	buffers := sync.Pool{New: func() any { buffer := make([]byte, bufferBytes); return &buffer }}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		request, err := http.NewRequestWithContext(r.Context(), r.Method, upstream+r.URL.RequestURI(), nil)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		request.Header = r.Header.Clone()
		answer, err := client.Do(request)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
			return
		}
		defer answer.Body.Close()
		for name, values := range answer.Header {
			w.Header()[name] = values
		}
		w.WriteHeader(answer.StatusCode)
		buffer := buffers.Get().(*[]byte)
		defer buffers.Put(buffer)
		// hides ReaderFrom, so that the buffer is used
		io.CopyBuffer(struct{ io.Writer }{w}, answer.Body, *buffer)
	})
}
