package hub

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"time"
)

func (h *Hub) openAdmin() error {
	if h.cfg.AdminListen == "" {
		return nil
	}

	ln, err := net.Listen("tcp", h.cfg.AdminListen)
	if err != nil {
		return fmt.Errorf("start admin API listener: %w", err)
	}
	h.adminAddr = ln.Addr()

	h.admin = &http.Server{
		Handler:           h.AdminHandler(),
		ReadHeaderTimeout: time.Minute,
		ErrorLog:          slog.NewLogLogger(slog.DiscardHandler, slog.LevelError),
	}
	h.wg.Go(func() { _ = h.admin.Serve(ln) })
	return nil
}

// AdminHandler returns the handler for the admin API, which lets other processes control the Hub:
//
//	GET    /hub/stats            return Stats as JSON
//	POST   /hub/reset            reset the counters
//	GET    /hub/fault            list the active faults
//	POST   /hub/fault            add a Fault: {"kind":"blob","do":"cut-at","at":1000,"count":1} returns {"id":"1"}
//	DELETE /hub/fault[?id=1]     remove the given fault, or all faults
//	POST   /hub/rate             set the bandwidth limit in bytes per second: {"rate":50000000}
//	POST   /hub/readers          make a repository private: {"repo":"team/app","users":["ann"]}
//	                             or public: {"repo":"team/app","public":true}
//	POST   /hub/password         change a password or create a user: {"user":"ann","password":"…"}
//	POST   /hub/revoke           revoke all bearer tokens
func (h *Hub) AdminHandler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /hub/stats", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, h.Stats())
	})
	mux.HandleFunc("POST /hub/reset", func(w http.ResponseWriter, _ *http.Request) {
		h.Reset()
		w.WriteHeader(http.StatusNoContent)
	})

	mux.HandleFunc("GET /hub/fault", func(w http.ResponseWriter, _ *http.Request) {
		list := []wireFault{}
		for _, f := range h.faults.all() {
			list = append(list, f.wire(f.id))
		}
		writeJSON(w, http.StatusOK, list)
	})
	mux.HandleFunc("POST /hub/fault", h.postFault)
	mux.HandleFunc("DELETE /hub/fault", func(w http.ResponseWriter, r *http.Request) {
		if err := h.ClearFault(r.URL.Query().Get("id")); err != nil {
			writeError(w, http.StatusInternalServerError, "UNKNOWN", err.Error())
			return
		}
		w.WriteHeader(http.StatusNoContent)
	})

	mux.HandleFunc("POST /hub/rate", func(w http.ResponseWriter, r *http.Request) {
		var in struct {
			Rate int64 `json:"rate"`
		}
		if !readJSON(w, r, &in) {
			return
		}
		h.SetRate(in.Rate)
		w.WriteHeader(http.StatusNoContent)
	})

	h.registerAccountRoutes(mux)
	return mux
}

func (h *Hub) postFault(w http.ResponseWriter, r *http.Request) {
	var f Fault
	if !readJSON(w, r, &f) {
		return
	}

	id, err := h.AddFault(f)
	if err != nil {
		writeError(w, http.StatusBadRequest, "BAD_REQUEST", err.Error())
		return
	}
	writeJSON(w, http.StatusOK, map[string]string{"id": id})
}

func readJSON(w http.ResponseWriter, r *http.Request, into any) bool {
	if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, 1<<20)).Decode(into); err != nil {
		writeError(w, http.StatusBadRequest, "BAD_REQUEST", err.Error())
		return false
	}
	return true
}

// AdminURL returns the base URL of the admin API, or "" if Config.AdminListen is not set.
func (h *Hub) AdminURL() string {
	if h.adminAddr == nil {
		return ""
	}
	return "http://" + h.adminAddr.String()
}

func (h *Hub) registerAccountRoutes(mux *http.ServeMux) {
	mux.HandleFunc("POST /hub/readers", func(w http.ResponseWriter, r *http.Request) {
		var in struct {
			Repo   string   `json:"repo"`
			Users  []string `json:"users"`
			Public bool     `json:"public"`
		}
		if !readJSON(w, r, &in) {
			return
		}

		if in.Public {
			h.SetPublic(in.Repo)
		} else {
			h.SetReaders(in.Repo, in.Users...)
		}
		w.WriteHeader(http.StatusNoContent)
	})

	mux.HandleFunc("POST /hub/password", func(w http.ResponseWriter, r *http.Request) {
		var in struct {
			User     string `json:"user"`
			Password string `json:"password"`
		}
		if !readJSON(w, r, &in) {
			return
		}
		h.SetPassword(in.User, in.Password)
		w.WriteHeader(http.StatusNoContent)
	})

	mux.HandleFunc("POST /hub/revoke", func(w http.ResponseWriter, _ *http.Request) {
		h.RevokeTokens()
		w.WriteHeader(http.StatusNoContent)
	})
}
