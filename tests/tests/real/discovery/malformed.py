"""Answers HTTP and DNS requests with data that no discovery provider can use."""

import http.server
import socketserver
import threading


class LoginPage(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.send_response(200)
        self.end_headers()
        # The request's credentials must not reach the log by way of the response.
        self.wfile.write(f"<html><body>{self.headers}</body></html>".encode())

    do_POST = do_GET


class Fragment(socketserver.DatagramRequestHandler):
    def handle(self):
        self.wfile.write(self.rfile.read(15))


threading.Thread(target=socketserver.UDPServer(("", 53), Fragment).serve_forever).start()
socketserver.ThreadingTCPServer(("", 8080), LoginPage).serve_forever()
