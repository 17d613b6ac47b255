-- await_server holds a request for up to three seconds, until the given backend has a server. An inspect-delay cannot do
-- that, because it ends as soon as the request is complete.
core.register_action("await_server", {"http-req"}, function(txn, backend)
  for _ = 1, 60 do
    if txn.f:nbsrv(backend) > 0 then
      return
    end
    core.msleep(50)
  end
end, 1)
