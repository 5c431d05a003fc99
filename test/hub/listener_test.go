package hub_test

import (
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"net/url"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
)

func TestListenerFromCallerIsUsedAndClosed(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	h := startHub(t,
		hub.Config{RegistryListener: ln, AuthOff: true, NoRedirect: true, RegistryURL: "http://registry.example/"})
	image := addRandomImage(t, h, "library/app", "1", 5000)

	if h.URL() != "http://registry.example" || h.Host() != "registry.example" {
		t.Errorf("URL() = %s, Host() = %s; want http://registry.example and registry.example", h.URL(), h.Host())
	}

	resp, err := http.Get("http://" + ln.Addr().String() + "/v2/library/app/blobs/" + image.Layers[0].Digest.String())
	if err != nil {
		t.Fatal(err)
	}
	_ = resp.Body.Close()
	http.DefaultClient.CloseIdleConnections()
	if resp.StatusCode != 200 || resp.ContentLength != 5000 {
		t.Errorf("GET blob = %s with length %d; want 200 with length 5000", resp.Status, resp.ContentLength)
	}

	if _, err := h.AddFault(hub.Fault{Do: hub.Refuse}); err == nil {
		t.Error("AddFault(Refuse) succeeded; want an error because a caller-supplied listener cannot be reopened")
	}

	if err := h.Close(); err != nil {
		t.Fatal(err)
	}
	_ = ln.(*net.TCPListener).SetDeadline(time.Now()) // Accept would block if the listener were still open
	if _, err := ln.Accept(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("Accept() after closing the Hub = %v; want net.ErrClosed", err)
	}
}

func TestTokenServiceSupportsPasswordGrant(t *testing.T) {
	h := startHub(t,
		hub.Config{Users: map[string]string{"ann": "secret"}, Private: map[string][]string{"team/app": {"ann"}}})
	addRandomImage(t, h, "team/app", "1", 5000)
	c := newClient(t, h)

	for password, status := range map[string]int{"secret": 200, "wrong": 401} {
		resp, err := c.http.PostForm(h.TokenURL(), url.Values{
			"grant_type": {"password"},
			"username":   {"ann"},
			"password":   {password},
			"service":    {"registry.docker.io"},
			"scope":      {"repository:team/app:pull"},
		})
		if err != nil {
			t.Fatal(err)
		}

		var body struct {
			Token     string `json:"access_token"`
			ExpiresIn int    `json:"expires_in"`
		}
		err = json.NewDecoder(resp.Body).Decode(&body)
		_ = resp.Body.Close()
		if err != nil || resp.StatusCode != status || (status == 200) != (body.ExpiresIn == 300) {
			t.Errorf("POST /token with password %q = %s, %+v, %v; want status %d (with expires_in 300 on success)",
				password, resp.Status, body, err, status)
		}

		if status == 200 {
			c.token = body.Token
			c.wantStatus(c.do("GET", "/v2/team/app/manifests/1"), 200)
		}
	}
}
